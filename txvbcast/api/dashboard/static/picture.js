// What is known of the last minutes, as the node that is heard tells it. Moments are milliseconds of that node's clock.

const PAST_MS = 600_000;
const GAP_MS = 1000; // without a sample: the node stood still itself, or did not run
const NEAR_MS = 100; // two samples of one moment

export class Picture {
  samples = []; // when, transactions, flights, their mean latency in µs, that of the slowest in ms
  periods = new Map();
  view = null;

  /**
   * Another node is heard, or this one anew. What it says counts; of what others have said before, that stays of which
   * it knows nothing. Its clock is `ahead` of theirs by so much.
   */
  replace(told, ahead) {
    const samples = this.samples.map(([at, ...work]) => [at + ahead, ...work]);
    const periods = [...this.periods.values()].map((period) => moved(period, ahead));
    const first = Math.min(told.now_ms, ...told.periods.map((period) => period.since_ms));
    this.samples = missing(samples, told.samples);
    this.periods.clear();
    for (const period of periods.filter((each) => each.since_ms < first)) {
      this.#keep({ ...period, until_ms: Math.min(period.until_ms ?? first, first) });
    }
    this.add({ ...told, samples: [] });
    this.samples = [...this.samples, ...told.samples].sort(([one], [other]) => one - other);
  }

  #keep(period) {
    this.periods.set(`${period.member} ${period.since_ms}`, period);
  }

  add(told) {
    const latest = this.samples.at(-1)?.[0] ?? -Infinity;
    this.samples.push(...told.samples.filter(([at]) => at > latest));
    told.periods.forEach((period) => this.#keep(period));
    this.view = told;
    const oldest = told.now_ms - PAST_MS;
    const first = this.samples.findIndex(([at]) => at >= oldest);
    if (first > 0) this.samples.splice(0, first);
    for (const [key, period] of this.periods) {
      if (period.until_ms !== null && period.until_ms < oldest) this.periods.delete(key);
    }
  }

  member(id) {
    return this.view?.members.find((member) => member.node_id === id);
  }

  /** How a node is called, for people. */
  name(id) {
    return this.member(id)?.name ?? `node ${id}`;
  }

  /** Commits a second, over the last second; null: the node is away itself, or has only begun. */
  rate() {
    const last = this.samples.slice(-5);
    if (last.length < 2 || this.view.now_ms - last.at(-1)[0] > 2 * GAP_MS) return null;
    const performed = last.slice(1).reduce((sum, sample) => sum + sample[1], 0);
    return (1000 * performed) / (last.at(-1)[0] - last[0][0]);
  }

  /** Of the last few seconds, the mean latency in ms and that of the slowest; null: nobody waited for a commit. */
  latency() {
    const last = this.samples.slice(-20).filter((sample) => sample[2]);
    const flights = last.reduce((sum, sample) => sum + sample[2], 0);
    if (!flights) return null;
    const mean = last.reduce((sum, sample) => sum + sample[2] * sample[3], 0) / flights / 1000;
    return { mean, slowest: Math.max(...last.map((sample) => sample[4])) };
  }
}

const moved = (period, ahead) => ({
  ...period,
  since_ms: period.since_ms + ahead,
  until_ms: period.until_ms && period.until_ms + ahead,
  due_ms: period.due_ms && period.due_ms + ahead,
});

/** Those of `samples` that are from where `others` have a gap, both in the order of time. */
function missing(samples, others) {
  let next = 0;
  return samples.filter(([at]) => {
    while (next < others.length && others[next][0] < at) next += 1;
    const [before, behind] = [others[next - 1]?.[0] ?? -Infinity, others[next]?.[0] ?? Infinity];
    return behind - before > GAP_MS && Math.min(at - before, behind - at) > NEAR_MS;
  });
}
