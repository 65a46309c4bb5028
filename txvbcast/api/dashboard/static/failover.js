// Chooses the node whose updates the dashboard shows. A stream is only given up for one that has delivered its data.

export const SILENT_MS = 2200; // a node sends an update every second
const MASTERLESS_MS = 1500; // a node without a master may be partitioned from the others
const STAGGER_MS = 1000; // the head start of an attempt over the next one
const ATTEMPT_MS = 5000; // for the handshakes and the full state
const RETRY_MS = 1000; // between attempts on one node, while there is no current data
const SEARCH_MS = 5000; // the same, while the current node only lacks a master

/** A node, with its viewer tokens and the result of the latest attempt: `problem` is an error, or null. */
const newNode = (node_id, address) => ({ node_id, address, passes: [], rejections: 0, triedAt: -Infinity, problem: null });

export class Failover {
  home = newNode(0, ''); // the node that served this dashboard
  node = this.home; // the node whose data is shown
  #others = new Map();
  #stream = null; // from `node`, unless it has ended
  #attempts = new Set(); // the streams that have not delivered their data yet
  #masterlessAt = null;

  /**
   * `open(node, pass, signal, onEvent)` reads a node's stream until it ends or fails. `on.event` receives the events of
   * the chosen stream, and `on.rejected` the node and the error if the session has ended. `rank` orders node IDs.
   */
  constructor(open, on, rank, now = () => performance.now()) {
    Object.assign(this, { open, on, rank, now });
    this.receivedAt = now();
  }

  /** Milliseconds since the last update. */
  get silence() {
    return this.now() - this.receivedAt;
  }

  get isLive() {
    return this.#stream !== null && this.silence <= SILENT_MS;
  }

  get nodes() {
    return [this.home, ...[...this.#others.values()].filter((node) => node.node_id !== this.home.node_id)];
  }

  /** End overdue attempts, and begin the next one if a better node is needed. Call this several times a second. */
  poll() {
    const now = this.now();
    for (const attempt of this.#attempts) {
      if (now - attempt.beganAt > ATTEMPT_MS) this.#end(attempt, new Error('no response'));
    }
    const pending = [...this.#attempts];
    const lacksMaster = this.#masterlessAt !== null && now - this.#masterlessAt > MASTERLESS_MS;
    if ((this.isLive && !lacksMaster) || pending.some(({ beganAt }) => now - beganAt < STAGGER_MS)) return;
    const isDue = (node) => now - node.triedAt >= (this.isLive ? SEARCH_MS : RETRY_MS);
    const next = this.#candidates().find((node) => isDue(node) && !pending.some((attempt) => attempt.node === node));
    if (next) this.#begin(next);
  }

  /** Switch to the node that served this dashboard once it responds. Resolve with the error if that fails, or null. */
  goHome() {
    return new Promise((resolve) => this.#begin(this.home, resolve));
  }

  /** Close all streams. The next `poll` reconnects. */
  close() {
    for (const stream of [this.#stream, ...this.#attempts]) {
      stream?.controller.abort();
      stream?.onRequested?.(null);
    }
    this.#stream = null;
    this.#attempts.clear();
    for (const node of this.nodes) Object.assign(node, { triedAt: -Infinity, problem: null });
  }

  /** Return the nodes to try: those that have waited longest come first, and then the most promising. */
  #candidates() {
    const order = (node) => (node === this.node ? (this.#stream ? Infinity : -2) : node === this.home ? -1 : this.rank(node.node_id));
    return this.nodes
      .filter((node) => (node === this.home || node.passes.some(Boolean)) && !(node === this.node && this.isLive))
      .sort((one, other) => one.triedAt - other.triedAt || order(one) - order(other));
  }

  #begin(node, onRequested = null) {
    const stream = { node, onRequested, controller: new AbortController(), beganAt: this.now(), greeting: null };
    const passes = node.passes.filter(Boolean);
    this.#attempts.add(stream);
    this.open(node, passes[node.rejections % passes.length], stream.controller.signal, (kind, data) => this.#onEvent(stream, kind, data)).then(
      () => this.#end(stream, new Error('the stream has ended')),
      (error) => this.#end(stream, error),
    );
  }

  #end(stream, problem) {
    const { node, controller, onRequested } = stream;
    if (controller.signal.aborted) return;
    controller.abort();
    if (stream === this.#stream) {
      this.#stream = null;
      node.triedAt = stream.beganAt; // a stream that keeps ending at once is not reopened at once
      return;
    }
    this.#attempts.delete(stream);
    Object.assign(node, { problem, triedAt: this.now(), rejections: node.rejections + Number(Boolean(problem?.isRefusal)) });
    onRequested?.(problem);
    this.#checkSession(node, onRequested !== null);
  }

  /** A partitioned node may not know a new password, so another node's rejection counts only if no node accepts. */
  #checkSession(node, isRequested) {
    if (this.isLive && !isRequested) return;
    const isFinal = !this.isLive && this.#candidates().every((each) => each.problem);
    const isRejected = node === this.home && [401, 403].includes(node.problem?.status);
    const rejecting = isRejected ? node : isFinal && this.nodes.find((each) => each.problem?.status === 401);
    if (rejecting) this.on.rejected(rejecting, rejecting.problem);
  }

  #onEvent(stream, kind, data) {
    if (stream.controller.signal.aborted) return;
    if (stream === this.#stream) {
      this.#deliver(kind, data);
    } else if (kind === 'here') {
      stream.greeting = data;
    } else if (stream.onRequested || !this.isLive || this.#hasMissingMaster(data)) {
      this.#attempts.delete(stream);
      this.close();
      [this.#stream, this.node, this.#masterlessAt] = [stream, stream.node, null];
      this.#deliver('here', stream.greeting);
      this.#deliver(kind, data);
      stream.onRequested?.(null);
    } else {
      this.#end(stream, null);
    }
  }

  /** Whether another node has the master that the current one lacks. A follower learns late that its master has stepped down. */
  #hasMissingMaster({ master }) {
    return this.#masterlessAt !== null && master !== null && master !== this.node.node_id;
  }

  #deliver(kind, data) {
    if (kind === 'here') {
      this.#learn(data);
    } else {
      this.receivedAt = this.now();
      this.node.node_id = data.node_id;
      this.#masterlessAt = data.master === null ? (this.#masterlessAt ?? this.receivedAt) : null;
    }
    this.on.event(kind, data);
  }

  /**
   * Take the other nodes from a greeting, which omits its sender. The tokens from `home` are kept besides the latest,
   * because a node without a quorum cannot publish the key with which it signs its own.
   */
  #learn({ others, pass: renewed }) {
    const slot = this.node === this.home ? 0 : 1;
    const known = this.#others;
    this.#others = new Map(slot ? [[this.node.node_id, this.node]] : []);
    if (renewed) this.node.passes[slot] = renewed;
    for (const { node_id, address, pass } of others) {
      const node = Object.assign(known.get(node_id) ?? newNode(node_id), { address });
      node.passes[slot] = pass;
      this.#others.set(node_id, node);
    }
  }
}
