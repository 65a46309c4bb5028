// Hears a node, and goes on at another one when that falls silent.

const VERSION = 1; // of the stream
const SILENT_MS = 2200; // a node speaks every second
const LOOK_MS = 200;
const MASTERLESS_MS = 1500; // a node without a master may be the only one
const PATIENCE_MS = 15_000; // after all nodes were tried in vain
const HOME = { node_id: 0, address: '', pass: '' }; // the node that has served this page

export class Feed {
  /**
   * `on.whole` and `on.more` hear what comes, and what the clock of that node is ahead of the one before; `on.here` what
   * the viewer may do. `rank` orders the nodes to go on at.
   */
  constructor(on, rank) {
    this.on = on;
    this.rank = rank;
    this.others = [];
    this.place = HOME;
    this.heardAt = performance.now();
    this.offset = null;
    this.tried = new Set(); // addresses, since a node was heard that has a master
    this.masterlessAt = null;
    this.allowed = null;
  }

  start() {
    this.#go(HOME);
    setInterval(() => this.#look(), LOOK_MS);
    document.addEventListener('visibilitychange', () => {
      this.heardAt = performance.now();
      if (document.hidden) this.#leave();
      else this.#go(this.place);
    });
  }

  /** The id of the node that has served this page. */
  get home() {
    return HOME.node_id;
  }

  get isHome() {
    return this.place === HOME;
  }

  /** For how long nothing has come, in ms. */
  get silence() {
    return performance.now() - this.heardAt;
  }

  get isOld() {
    return this.silence > SILENT_MS;
  }

  /** The time of the node that is heard, in ms, running on between its words. */
  now() {
    return performance.now() - (this.offset ?? 0);
  }

  goHome() {
    this.tried.clear();
    this.#go(HOME);
  }

  #leave() {
    this.source?.close();
    this.source = null;
  }

  #go(place) {
    this.#leave();
    this.place = place;
    this.wentAt = performance.now();
    const host = place.address ? `${location.protocol}//${place.address}` : location.origin;
    const query = place.pass && `?pass=${encodeURIComponent(place.pass)}`;
    const source = new EventSource(`${host}/page/live${query}`);
    this.source = source;
    source.onerror = () => this.source === source && this.#next();
    source.addEventListener('here', (event) => this.#greeted(JSON.parse(event.data)));
    source.addEventListener('whole', (event) => this.#hear('whole', JSON.parse(event.data)));
    source.addEventListener('more', (event) => this.#hear('more', JSON.parse(event.data)));
  }

  #look() {
    if (this.source && Math.min(this.silence, performance.now() - this.wentAt) > SILENT_MS) this.#next();
  }

  /** Try another node; when all were tried, begin anew after a moment. */
  #next() {
    this.#leave();
    this.tried.add(this.place.address);
    const next = this.#untried();
    if (next) {
      this.#go(next);
    } else {
      this.tried.clear();
      setTimeout(() => this.source || document.hidden || this.#go(HOME), 1000);
    }
  }

  #untried() {
    const others = this.others.filter((other) => other.pass && other.node_id !== HOME.node_id);
    const places = [HOME, ...others.sort((one, other) => this.rank(one.node_id) - this.rank(other.node_id))];
    return places.find((place) => place !== this.place && !this.tried.has(place.address));
  }

  /** A node that is cut off from the others knows little: look whether another one knows more. */
  #judge(hasMaster) {
    const now = performance.now();
    if (hasMaster) {
      this.tried.clear();
      this.masterlessAt = null;
      return;
    }
    this.masterlessAt ??= now;
    const since = now - this.masterlessAt;
    if (since > MASTERLESS_MS && this.#untried()) {
      this.#next();
    } else if (since > PATIENCE_MS) {
      this.tried.clear();
      this.masterlessAt = null;
    }
  }

  #greeted(here) {
    if (here.version !== VERSION) {
      if (this.isHome) location.reload();
      else this.#next();
      return;
    }
    this.others = here.others;
    const addresses = here.others.map((other) => other.address);
    if (this.isHome) {
      // The page's policy names the nodes that were known when it was loaded.
      this.allowed ??= new Set(addresses);
      const isNew = addresses.some((address) => !this.allowed.has(address));
      if (isNew && !document.querySelector('dialog[open]')) location.reload();
    }
    this.on.here(here);
  }

  #hear(what, told) {
    this.heardAt = performance.now();
    if (this.isHome) HOME.node_id = told.node_id;
    // What comes late would set the clock back: the least delay of late counts.
    const offset = this.heardAt - told.now_ms;
    const ahead = (this.offset ?? offset) - offset;
    if (what === 'whole' || offset < this.offset) this.offset = offset;
    else this.offset += (offset - this.offset) * 0.02;
    this.on[what](told, ahead);
    this.#judge(told.master !== null);
  }
}
