// Draws the timeline: one lane per member, throughput and latency, on a shared scrolling time axis.

import { clock, count, fault, kind, duration, state } from './format.js';

const FUTURE = 0.2; // the fraction of the width that shows the future
const LEAST_MS = 0.25; // the bottom of the logarithmic latency scale
const STEPS_S = [10, 30, 60, 120, 300, 600];
const COLOURS = ['paper', 'raised', 'ink', 'soft', 'faint', 'normal', 'inactive', 'late', 'lost'];
const BRIEF_MS = 500; // a link that is down, or a gap in the data, is not drawn if it is shorter

export class Timeline {
  /** `span` is the menu that selects how much of the past is shown. */
  constructor(canvas, scene, span, model) {
    this.span = span;
    span.addEventListener('change', () => this.measure());
    this.canvas = canvas;
    this.scene = scene;
    this.model = model;
    this.context = canvas.getContext('2d');
    this.top = 10; // the top of the throughput scale
    this.measure();
    new ResizeObserver(() => this.measure()).observe(scene);
    matchMedia('(prefers-color-scheme: dark)').addEventListener('change', () => this.measure());
  }

  /** Read sizes and colours from the document. */
  measure() {
    const style = getComputedStyle(document.documentElement);
    this.colour = Object.fromEntries(COLOURS.map((name) => [name, style.getPropertyValue(`--${name}`).trim()]));
    this.em = parseFloat(style.fontSize);
    this.font = getComputedStyle(document.body).fontFamily;
    const density = Math.min(devicePixelRatio || 1, 2);
    this.width = this.canvas.clientWidth;
    this.height = this.canvas.clientHeight;
    this.canvas.width = Math.round(this.width * density);
    this.canvas.height = Math.round(this.height * density);
    this.context.setTransform(density, 0, 0, density, 0, 0);
    this.density = density;
    this.pxPerMs = (Math.max(1, this.width) * (1 - FUTURE)) / Number(this.span.value);
    this.rows = [...this.scene.querySelectorAll('[data-row]')].map((element) => ({
      name: element.dataset.row,
      top: element.offsetTop,
      height: element.offsetHeight,
    }));
    if (this.now !== undefined) this.draw(this.now, this.isLive); // resizing clears the canvas
  }

  /** The milliseconds that one device pixel represents. */
  get pixelMs() {
    return 1 / (this.pxPerMs * this.density);
  }

  draw(now, isLive) {
    const { context, width, height } = this;
    this.now = now;
    this.isLive = isLive;
    this.nowX = Math.round(width * (1 - FUTURE));
    context.clearRect(0, 0, width, height);
    this.#grid();
    for (const row of this.rows) {
      if (row.name === 'rate') this.#rate(row);
      else if (row.name === 'latency') this.#latency(row);
      else if (row.name !== 'axis') this.#lane(row, Number(row.name));
    }
    this.#present();
  }

  #x(at) {
    return this.nowX + (at - this.now) * this.pxPerMs;
  }

  #write(text, x, y, { colour = 'soft', size = 0.75, align = 'left', weight = 400 } = {}) {
    this.context.font = `${weight} ${size * this.em}px ${this.font}`;
    this.context.fillStyle = this.colour[colour];
    this.context.textAlign = align;
    this.context.textBaseline = 'middle';
    this.context.fillText(text, x, y);
    return this.context.measureText(text).width;
  }

  #line(x1, y1, x2, y2, colour, width = 1, dash = []) {
    const { context } = this;
    context.beginPath();
    context.setLineDash(dash);
    context.strokeStyle = this.colour[colour];
    context.lineWidth = width;
    context.moveTo(x1, y1);
    context.lineTo(x2, y2);
    context.stroke();
    context.setLineDash([]);
  }

  #grid() {
    const axis = this.rows.find((row) => row.name === 'axis');
    const stepMs = 1000 * (STEPS_S.find((step) => step * 1000 * this.pxPerMs > 6 * this.em) ?? STEPS_S.at(-1));
    const wall = Date.now() - this.now; // the offset of the wall clock from the node's clock
    const zone = new Date().getTimezoneOffset() * 60_000;
    const first = this.now - this.nowX / this.pxPerMs;
    let at = Math.ceil((first + wall - zone) / stepMs) * stepMs - wall + zone;
    for (; this.#x(at) < this.width; at += stepMs) {
      const x = Math.round(this.#x(at)) + 0.5;
      this.#line(x, 0, x, axis.top, 'faint');
      const label = clock(new Date(at + wall), stepMs < 60_000);
      if (x > 2 * this.em && x < this.width - 2 * this.em) {
        this.#write(label, x, axis.top + axis.height / 2, { align: 'center' });
      }
    }
  }

  #present() {
    const axis = this.rows.find((row) => row.name === 'axis');
    this.#line(this.nowX + 0.5, 0, this.nowX + 0.5, axis.top, 'ink', 1);
  }

  // --- lanes ---

  #lane(row, member) {
    const y = row.top + row.height / 2;
    const periods = this.model.lane(member, this.now - Number(this.span.value), this.now, this.isLive);
    const isNormal = (period) => Number(period.state === 'normal');
    // Normal periods are drawn first, so that they cannot hide a short outage.
    for (const period of periods.sort((one, other) => isNormal(other) - isNormal(one))) {
      const from = Math.max(this.#x(period.since_ms), -20);
      const to = period.until_ms === null ? this.nowX : Math.min(this.#x(period.until_ms), this.nowX);
      if (to >= 0) this.#period(period, from, Math.max(to, from + 1), y, row.height);
    }
  }

  #period(period, from, to, y, height) {
    if (period.state === 'normal') {
      this.#bar(from, to, y, (period.is_master ? 0.7 : 0.18) * this.em, 'normal');
      return;
    }
    if (['unlinked', 'unknown'].includes(period.state) && (period.until_ms ?? this.now) - period.since_ms < BRIEF_MS) return;
    if (period.state === 'unknown') {
      this.#line(from, y, to, y, 'soft', 1, [1, 4]);
      this.#label(state(period.state), from, to, y, 'soft');
      return;
    }
    if (period.state === 'catching_up' && to - from < 0.5 * this.em) {
      this.#bar(from, to, y, 0.18 * this.em, 'inactive'); // such a narrow block would look like the end of an absence
      return;
    }
    const thick = Math.min(1.7 * this.em, height * 0.7);
    if (period.fault) {
      this.#block(from, to, y, thick, 'lost', 'failed');
      this.#label(fault(period.fault), from, to, y, 'lost');
      return;
    }
    const colour = { inactive: 'inactive', catching_up: 'inactive', waiting: 'inactive', stopped: 'soft' }[period.state] ?? 'lost';
    const isLate = period.due_ms !== null && (period.until_ms ?? this.now) > period.due_ms + 500;
    this.#block(from, to, y, thick, isLate ? 'late' : colour, period.state);
    this.#label(period.kind ? kind(period.kind) : state(period.state), from, to, y, isLate ? 'late' : colour);
    if (period.due_ms !== null && period.until_ms === null) this.#due(period.due_ms, y, thick, isLate);
  }

  #bar(from, to, y, thick, colour) {
    this.context.fillStyle = this.colour[colour];
    this.context.beginPath();
    this.context.roundRect(from, y - thick / 2, to - from, thick, Math.min(thick, to - from) / 2);
    this.context.fill();
  }

  /** Draw a period's block: striped if inactive, dotted if catching up, crossed if unplanned. */
  #block(from, to, y, thick, colour, standing) {
    const { context } = this;
    const shape = new Path2D();
    shape.roundRect(from, y - thick / 2, to - from, thick, Math.min(0.3 * this.em, (to - from) / 2));
    context.save();
    context.fillStyle = this.colour.paper;
    context.fill(shape);
    context.globalAlpha = 0.16;
    context.fillStyle = this.colour[colour];
    context.fill(shape);
    context.clip(shape);
    context.globalAlpha = 0.4;
    const step = 0.6 * this.em;
    const slants = { inactive: [1], catching_up: [0], waiting: [0] }[standing] ?? [1, -1];
    for (const slant of slants) {
      for (let x = from - thick; x < to + thick; x += step) {
        const run = (slant * thick) / 2;
        this.#line(x - run, y + thick / 2, x + run, y - thick / 2, colour, 1, slant ? [] : [2, 3]);
      }
    }
    context.restore();
    context.strokeStyle = this.colour[colour];
    context.lineWidth = 1.5;
    context.stroke(shape);
  }

  #label(text, from, to, y, colour) {
    const { context } = this;
    context.font = `600 ${0.75 * this.em}px ${this.font}`;
    const width = context.measureText(text).width;
    const start = Math.max(from, 0) + 0.5 * this.em;
    if (start + width + 0.5 * this.em > to) return;
    context.fillStyle = this.colour.paper;
    context.fillRect(start - 3, y - 0.55 * this.em, width + 6, 1.1 * this.em);
    this.#write(text, start, y, { colour, weight: 600 });
  }

  /** Draw the mark for the announced end of an absence. */
  #due(due, y, thick, isLate) {
    const edge = this.width - 0.5 * this.em;
    const x = Math.min(this.#x(due), edge);
    const colour = isLate ? 'late' : 'inactive';
    if (!isLate) this.#line(this.nowX, y, x, y, colour, 1.5, [2, 4]);
    this.#line(x, y - thick / 2 - 3, x, y + thick / 2 + 3, colour, 3);
    const when = this.#x(due) > edge ? `${duration(due - this.now)} ›` : clock(new Date(Date.now() + due - this.now));
    if (!isLate && x - this.nowX > 6 * this.em) {
      this.#write(when, x - 0.4 * this.em, y - 0.65 * this.em, { colour, align: 'right', weight: 600 });
    } else if (!isLate && x + 5 * this.em < this.width) {
      this.#write(when, x + 0.5 * this.em, y, { colour, weight: 600 });
    }
  }

  // --- throughput and latency ---

  /** Return the visible samples as contiguous segments. There are none while the node itself was paused. */
  #runs() {
    const first = this.now - (this.nowX + 20) / this.pxPerMs;
    const runs = [];
    let before = null;
    for (const sample of this.model.samples) {
      if (before && sample[0] >= first) {
        const lasted = sample[0] - before[0];
        if (lasted > 1500 || !runs.length) runs.push([]);
        if (lasted <= 1500) runs.at(-1).push({ at: sample[0], lasted, sample });
      }
      before = sample;
    }
    return runs.filter((run) => run.length > 1);
  }

  #rate(row) {
    const { context } = this;
    const runs = this.#runs().map((run) =>
      run.map(({ at, lasted, sample }, place) => {
        const earlier = run[Math.max(0, place - 1)];
        return { at, value: (1000 * (sample[1] + earlier.sample[1])) / (lasted + earlier.lasted) };
      }),
    );
    const highest = Math.max(10, ...runs.flat().map((point) => point.value));
    const wanted = roundUp(highest);
    this.top += (wanted - this.top) * (Math.abs(wanted - this.top) < wanted / 100 ? 1 : 0.15);
    const bottom = row.top + row.height - 0.5 * this.em;
    const room = row.height - 1.5 * this.em;
    const y = (value) => bottom - (room * Math.min(value, this.top)) / this.top;
    this.#scale(y(wanted), count(wanted));
    for (const run of runs) {
      context.beginPath();
      run.forEach((point) => context.lineTo(this.#x(point.at), y(point.value)));
      context.strokeStyle = this.colour.normal;
      context.lineWidth = 1.5;
      context.lineJoin = 'round';
      context.stroke();
      context.lineTo(this.#x(run.at(-1).at), bottom);
      context.lineTo(this.#x(run[0].at), bottom);
      context.globalAlpha = 0.18;
      context.fillStyle = this.colour.normal;
      context.fill();
      context.globalAlpha = 1;
    }
    this.#line(0, bottom, this.nowX, bottom, 'faint');
  }

  /** Draw a stroke from the mean to the maximum latency of each sample, on a logarithmic scale. */
  #latency(row) {
    const { context } = this;
    const answered = this.#runs().flat().filter(({ sample }) => sample[2]);
    const slowest = Math.max(100, ...answered.map(({ sample }) => sample[4]));
    const bottom = row.top + row.height - 0.5 * this.em;
    const room = row.height - 1.5 * this.em;
    const y = (ms) => bottom - (room * Math.log(Math.max(ms, LEAST_MS) / LEAST_MS)) / Math.log(slowest / LEAST_MS);
    for (const ms of [1, 10, 100, 1000].filter((each) => each <= slowest)) this.#scale(y(ms), duration(ms));
    const wide = Math.max(1.5, 250 * this.pxPerMs);
    for (const { at, sample } of answered) {
      const mean = sample[3] / 1000;
      context.fillStyle = this.colour[sample[4] > 1000 ? 'late' : 'normal'];
      context.globalAlpha = 0.3;
      context.fillRect(this.#x(at) - wide, y(sample[4]), wide, Math.max(1, y(mean) - y(sample[4])));
      context.globalAlpha = 1;
      context.fillRect(this.#x(at) - wide, y(mean) - 1, wide + 0.5, 2);
    }
  }

  #scale(y, label) {
    this.#line(0, Math.round(y) + 0.5, this.nowX, Math.round(y) + 0.5, 'faint');
    if (this.width - this.nowX > 3.5 * this.em) this.#write(label, this.nowX + 0.5 * this.em, y);
    else this.#write(label, this.width, y, { align: 'right' });
  }
}

/** Round up to 1, 2 or 5 times a power of ten. */
function roundUp(number) {
  const unit = 10 ** Math.floor(Math.log10(number));
  return unit * [1, 2, 5, 10].find((each) => each * unit >= number);
}
