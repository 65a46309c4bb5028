// Receives a node's update stream, and fails over to another node when it goes silent.

import { credentials, readEvents } from './api.js';
import { isRejection, loggedOut, repeat } from './session.js';

const VERSION = 1; // of the stream format
const SILENT_MS = 2200; // a node sends an update every second
const POLL_MS = 200;
const MASTERLESS_MS = 1500; // a node without a master may be partitioned from the others
const RETRY_ALL_MS = 15_000; // before trying all nodes again
const HOME = { node_id: 0, address: '', pass: '' }; // the node that served this dashboard

const originOf = (node) => (node.address ? `${location.protocol}//${node.address}` : location.origin);

export class Feed {
  /**
   * `on.whole` receives the full state and how far that node's clock is ahead of the previous node's. `on.more` receives
   * incremental updates, and `on.here` the viewer's permissions. `rank` orders the nodes for failover.
   */
  constructor(on, rank) {
    this.on = on;
    this.rank = rank;
    this.others = [];
    this.endPasses = new Map(); // by node ID; only the node that served this dashboard issues them
    this.node = HOME;
    this.receivedAt = performance.now();
    this.shownAt = this.receivedAt;
    this.offset = null;
    this.tried = new Set(); // addresses tried since the last update from a node with a master
    this.masterlessAt = null;
    this.allowed = null;
  }

  start() {
    this.#connect(HOME);
    repeat(() => this.#checkTimeout(), POLL_MS);
    loggedOut.addEventListener('abort', () => this.#disconnect());
    document.addEventListener('visibilitychange', () => {
      this.shownAt = performance.now();
      if (document.hidden) this.#disconnect();
      else this.#connect(this.node);
    });
  }

  /** The ID of the node that served this dashboard. */
  get home() {
    return HOME.node_id;
  }

  get isHome() {
    return this.node === HOME;
  }

  /** Milliseconds since the last update. */
  get silence() {
    return performance.now() - this.receivedAt;
  }

  get isOld() {
    return this.silence > SILENT_MS;
  }

  /** Whether the data is old although this tab has been visible for long enough to get new data. */
  get isSilent() {
    return this.isOld && !document.hidden && performance.now() - this.shownAt > SILENT_MS;
  }

  /** After a failover, return the settings with which `request` ends an absence through the connected node. */
  otherRoute() {
    const body = !this.isHome && this.endPasses.get(this.node.node_id);
    return body ? { origin: originOf(this.node), options: { body, credentials: 'omit' } } : null;
  }

  /** The connected node's clock in milliseconds, extrapolated between updates. */
  now() {
    return performance.now() - (this.offset ?? 0);
  }

  goHome() {
    this.tried.clear();
    this.#connect(HOME);
  }

  #disconnect() {
    this.source?.abort();
    this.source = null;
  }

  #connect(node) {
    this.#disconnect();
    if (loggedOut.aborted) return;
    this.node = node;
    this.connectedAt = performance.now();
    const query = node.pass && `?pass=${encodeURIComponent(node.pass)}`;
    const source = new AbortController();
    this.source = source;
    const options = { ...(node === HOME ? credentials() : { credentials: 'omit' }), signal: source.signal };
    const onEvent = (kind, data) => (kind === 'here' ? this.#onGreeting(data) : this.#onUpdate(kind, data));
    readEvents(`${originOf(node)}/page/live${query}`, options, onEvent)
      .catch((error) => {
        if (node === HOME && isRejection(error)) location.reload(); // shows the login form
      })
      .finally(() => this.source === source && this.#next());
  }

  #checkTimeout() {
    if (this.source && Math.min(this.silence, performance.now() - this.connectedAt) > SILENT_MS) this.#next();
  }

  /** Try the next node. After all have been tried, wait a second and start over. */
  #next() {
    this.#disconnect();
    this.tried.add(this.node.address);
    const next = this.#untried();
    if (next) {
      this.#connect(next);
    } else {
      this.tried.clear();
      setTimeout(() => this.source || document.hidden || this.#connect(HOME), 1000);
    }
  }

  #untried() {
    const others = this.others.filter((other) => other.pass && other.node_id !== HOME.node_id);
    const nodes = [HOME, ...others.sort((one, other) => this.rank(one.node_id) - this.rank(other.node_id))];
    return nodes.find((node) => node !== this.node && !this.tried.has(node.address));
  }

  /** Try other nodes if this one has no master, because it may be partitioned from the cluster. */
  #checkMaster(hasMaster) {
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
    } else if (since > RETRY_ALL_MS) {
      this.tried.clear();
      this.masterlessAt = null;
    }
  }

  #onGreeting(here) {
    if (here.version !== VERSION) {
      if (this.isHome) location.reload();
      else this.#next();
      return;
    }
    this.others = here.others;
    const addresses = here.others.map((other) => other.address);
    if (this.isHome) {
      this.endPasses = new Map(here.others.map((other) => [other.node_id, other.end_pass]));
      // The Content-Security-Policy only allows the nodes that were known when the dashboard was loaded.
      this.allowed ??= new Set(addresses);
      const isNew = addresses.some((address) => !this.allowed.has(address));
      if (isNew && !document.querySelector('dialog[open]')) location.reload();
    }
    this.on.here(here);
  }

  #onUpdate(what, update) {
    this.receivedAt = performance.now();
    if (this.isHome) HOME.node_id = update.node_id;
    // A delayed update would set the clock back, so follow the smallest recent delay.
    const offset = this.receivedAt - update.now_ms;
    const ahead = (this.offset ?? offset) - offset;
    if (what === 'whole' || offset < this.offset) this.offset = offset;
    else this.offset += (offset - this.offset) * 0.02;
    this.on[what](update, ahead);
    this.#checkMaster(update.master !== null);
  }
}
