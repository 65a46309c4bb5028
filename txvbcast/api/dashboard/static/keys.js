// The read-only key browser. The node lists only the keys that the user may read.

import { refusal, request } from './api.js';
import { find, make, setText, show } from './elements.js';
import { clock, count, duration, size } from './format.js';
import { checkSession, loggedOut, repeat } from './session.js';
import { speltKey, speltValue } from './spelling.js';

const TYPING_MS = 250;
const POLL_MS = 1000;
const OLD_MS = 2500;
const URL_MAX = 16_384; // a node's limit, which includes the headers; a browser reports a huge URL as a network error
const TOO_LONG = [414, 431];

export class KeyBrowser {
  #page = { prefix: '', starts: [''] }; // `starts` has the start of each page up to the current one
  #next = null;
  #retry = null; // the page for which the node has not responded
  #open = null; // the open key, and when it was last read
  #latest = new Map(); // the pending request for each route; responses to earlier ones are ignored

  constructor() {
    const form = find('key-search');
    let timer;
    const search = () => {
      clearTimeout(timer);
      const prefix = form.elements.prefix.value;
      this.#list(prefix === this.#page.prefix ? this.#page : { prefix, starts: [''] });
    };
    const turn = (starts) => this.#list({ ...this.#page, starts });
    form.addEventListener('input', () => {
      clearTimeout(timer);
      timer = setTimeout(search, TYPING_MS);
    });
    form.addEventListener('submit', (event) => {
      event.preventDefault();
      search();
    });
    find('keys-next').addEventListener('click', () => turn([...this.#page.starts, this.#next]));
    find('keys-previous').addEventListener('click', () => turn(this.#page.starts.slice(0, -1)));
    repeat(() => this.#poll(), POLL_MS);
    search();
  }

  #poll() {
    if (document.hidden) return;
    if (this.#retry && !this.#latest.has('keys')) this.#list(this.#retry);
    if (this.#open && !this.#latest.has('key')) this.#read(this.#open);
    this.#showAge();
  }

  /** Return the response or the error, or null if a later request has replaced this one. */
  async #get(route, query) {
    const path = `/page/${route}?${new URLSearchParams(query).toString().replaceAll('+', '%20')}`;
    const pending = (path.length > URL_MAX ? Promise.reject(refusal('', 414)) : request('GET', path)).catch((error) => ({ error }));
    this.#latest.set(route, pending);
    const result = await pending;
    if (result.error) checkSession(result.error);
    return this.#latest.get(route) === pending && this.#latest.delete(route) && !loggedOut.aborted ? result : null;
  }

  async #list(page) {
    const result = await this.#get('keys', { prefix: page.prefix, from: page.starts.at(-1) });
    if (!result) return;
    const { items = [], next = null, error } = result;
    const note = find('keys').querySelector('.empty');
    const isSame = page === this.#page;
    this.#retry = error && isUnavailable(error) ? page : null;
    if (this.#retry) {
      setText(note, `Cannot update the list: ${error.message}`);
      return;
    }
    [this.#page, this.#next] = [page, next];
    const none = page.prefix ? 'No key that you may read has this prefix.' : 'There are no keys that you may read.';
    const found = `Listed at ${clock(new Date())}. ${items.length ? '' : page.starts.length > 1 ? 'There are no more keys.' : none}`;
    setText(note, error ? whyNotListed(error, page.prefix) : found);
    if (!isSame) this.#select(null);
    show(find('key-list'), items, () => items.map((item) => this.#item(item)));
    this.#mark();
    if (!isSame) find('key-list').scrollTop = 0;
    const focused = document.activeElement;
    find('keys-next').hidden = !next;
    find('keys-previous').hidden = page.starts.length === 1;
    if (focused.hidden) (find('key-list').querySelector('button') ?? find('key-search').elements.prefix).focus();
  }

  #item({ key, id, size_bytes }) {
    const name = id === null ? make('span', 'key', ...speltKey(key), '…') : make('button', 'quiet key', ...speltKey(key));
    if (id !== null) {
      name.dataset.focus = id;
      name.addEventListener('click', () => this.#select({ key, id }));
    }
    return make('li', '', name, make('span', 'number', size(size_bytes)));
  }

  #mark() {
    for (const button of find('key-list').querySelectorAll('button')) button.ariaCurrent = button.dataset.focus === this.#open?.id || null;
  }

  async #select(open) {
    this.#open = open;
    this.#latest.delete('key');
    this.#mark();
    const panel = find('key');
    panel.hidden = !open;
    if (!open) return;
    panel.querySelector('h3').replaceChildren(...speltKey(open.key));
    showValue('Reading…', {});
    this.#showAge();
    panel.scrollIntoView({ block: 'nearest' });
    if (await this.#read(open)) panel.scrollIntoView({ block: 'nearest' });
  }

  /** Read the open key. Its value stays while the node is unavailable, with its age. */
  async #read(open) {
    const found = await this.#get('key', { id: open.id });
    if (!found) return false;
    const { error } = found;
    open.problem = error && isUnavailable(error) ? error.message : '';
    if (!open.problem) open.readAt = performance.now();
    if (!open.problem || !open.readAt) showValue(error?.message ?? describe(found), found);
    this.#showAge();
    return true;
  }

  #showAge() {
    const age = performance.now() - this.#open?.readAt;
    setText(find('key-age'), age > OLD_MS ? `This value is ${duration(age)} old. ${this.#open.problem}` : '');
  }
}

const isUnavailable = ({ status }) => !status || status === 429 || status >= 500;

function whyNotListed({ status, message }, prefix) {
  if (TOO_LONG.includes(status)) return `This prefix is too long: it has ${count([...prefix].length)} characters. Enter a shorter one.`;
  return status === 403 ? 'You may not read any keys.' : message;
}

function showValue(facts, { value: text = '', is_cut_off, command }) {
  const value = find('key').querySelector('pre');
  setText(find('key-facts'), facts);
  find('key-rest').hidden = !is_cut_off;
  setText(find('key-rest').querySelector('code'), command);
  show(value, text, () => speltValue(text));
  value.hidden = !text;
}

function describe({ size_bytes, shown_bytes, is_cut_off, version, revision, writes, lease }) {
  const length = size(size_bytes) + (is_cut_off ? `, of which the first ${size(shown_bytes)} are shown` : '');
  const facts = [length, `version ${version}`, `revision ${revision}`, writes === 1 ? '1 write' : `${count(writes)} writes`];
  return [...facts, ...(lease ? [`lease ${lease}`] : [])].join(' · ');
}
