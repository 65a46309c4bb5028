// Receives the update stream of the node that `Failover` has chosen, and follows that node's clock.

import { credentials, readEvents, refusal, responds } from './api.js';
import { Failover, SILENT_MS } from './failover.js';
import { checkSession, loggedOut, repeat } from './session.js';

const VERSION = 1; // of the stream format
const POLL_MS = 200;

const originOf = (node) => (node.address ? `${location.protocol}//${node.address}` : location.origin);

export class Feed {
  #failover;

  /**
   * `on.whole` receives the full state and how far that node's clock is ahead of the previous node's. `on.more` receives
   * incremental updates, and `on.here` the viewer's permissions. `rank` orders the nodes for failover.
   */
  constructor(on, rank) {
    this.on = on;
    this.others = [];
    this.endPasses = new Map(); // by node ID; only the node that served this dashboard issues them
    this.shownAt = performance.now();
    this.offset = null;
    this.allowed = null;
    const event = (kind, data) => (kind === 'here' ? this.#onGreeting(data) : this.#onUpdate(kind, data));
    const rejected = (node, error) => (node.address ? checkSession(error) : location.reload()); // both show the login form
    this.#failover = new Failover(read, { event, rejected }, rank);
  }

  start() {
    const poll = () => document.hidden || loggedOut.aborted || this.#failover.poll();
    repeat(poll, POLL_MS);
    loggedOut.addEventListener('abort', () => this.#failover.close());
    document.addEventListener('visibilitychange', () => {
      this.shownAt = performance.now();
      this.#failover.close();
      poll();
    });
    poll();
  }

  /** The ID of the node that served this dashboard. */
  get home() {
    return this.#failover.home.node_id;
  }

  get isHome() {
    return this.#failover.node === this.#failover.home;
  }

  /** Milliseconds since the last update. */
  get silence() {
    return this.#failover.silence;
  }

  get isOld() {
    return this.silence > SILENT_MS;
  }

  /** Whether the data is old although this tab has been visible for long enough to get new data. */
  get isSilent() {
    return this.isOld && !document.hidden && performance.now() - this.shownAt > SILENT_MS;
  }

  /** The nodes that have refused the latest attempt to connect, each with its `node_id` and `problem`. */
  get refusals() {
    return this.#failover.nodes.filter((node) => node.problem?.isRefusal);
  }

  /** After a failover, return the settings with which `request` ends an absence through the connected node. */
  otherRoute() {
    const { node } = this.#failover;
    const body = !this.isHome && this.endPasses.get(node.node_id);
    return body ? { origin: originOf(node), options: { body, credentials: 'omit' } } : null;
  }

  /** The connected node's clock in milliseconds, extrapolated between updates. */
  now() {
    return performance.now() - (this.offset ?? 0);
  }

  /** Return to the node that served this dashboard. Resolve with null, or with the error that prevents it. */
  goHome() {
    return this.#failover.goHome();
  }

  #onGreeting(here) {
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
    // A delayed update would set the clock back, so follow the smallest recent delay.
    const offset = performance.now() - update.now_ms;
    const ahead = (this.offset ?? offset) - offset;
    if (what === 'whole' || offset < this.offset) this.offset = offset;
    else this.offset += (offset - this.offset) * 0.02;
    this.on[what](update, ahead);
  }
}

/** Read a node's update stream until it ends. Only the node that served this dashboard needs no `pass`. */
async function read(node, pass, signal, onEvent) {
  const url = `${originOf(node)}/page/live${pass ? `?pass=${encodeURIComponent(pass)}` : ''}`;
  let isAccepted = false;
  try {
    await readEvents(url, { ...(pass ? { credentials: 'omit' } : credentials()), signal }, (kind, data) => {
      isAccepted = true;
      if (kind === 'here' && data.version !== VERSION) {
        if (!pass) location.reload();
        throw refusal('it runs another version; open its own dashboard');
      }
      onEvent(kind, data);
    });
  } catch (error) {
    // The browser reports a response from another origin as a network error, unless that response allows reading it.
    if (error.isRefusal || isAccepted || !pass || !(await responds(originOf(node), signal))) throw error;
    throw refusal('your session may have ended; open its own dashboard');
  }
}
