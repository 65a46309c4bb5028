// The read-only key browser. The node lists only the keys that the user may read.

import { request } from './api.js';
import { find, make, setText, visible } from './elements.js';
import { count, size } from './format.js';

const TYPING_MS = 250;

export class KeyBrowser {
  #starts = ['']; // where each page up to the current one starts
  #next = null;
  #latest = new Map(); // the latest request for each route; responses to earlier ones are ignored

  constructor() {
    const form = find('key-search');
    let timer;
    const search = (wait) => {
      clearTimeout(timer);
      timer = setTimeout(() => this.#list(['']), wait);
    };
    form.addEventListener('input', () => search(TYPING_MS));
    form.addEventListener('submit', (event) => {
      event.preventDefault();
      search(0);
    });
    find('keys-next').addEventListener('click', () => this.#list([...this.#starts, this.#next]));
    find('keys-previous').addEventListener('click', () => this.#list(this.#starts.slice(0, -1)));
    search(0);
  }

  /** Return the response or the error, or null if a later request has replaced this one. */
  async #get(route, query) {
    const pending = request('GET', `/page/${route}?${new URLSearchParams(query).toString().replaceAll('+', '%20')}`).catch((error) => ({ error }));
    this.#latest.set(route, pending);
    const result = await pending;
    return this.#latest.get(route) === pending ? result : null;
  }

  async #list(starts) {
    const prefix = find('key-search').elements.prefix.value;
    const result = await this.#get('keys', { prefix, from: starts.at(-1) });
    if (!result) return;
    const { items = [], next = null, error } = result;
    [this.#starts, this.#next] = [starts, next];
    const note = find('keys').querySelector('.empty');
    const none = prefix ? 'No key that you may read has this prefix.' : 'There are no keys that you may read.';
    setText(note, error?.status === 403 ? 'You may not read any keys.' : (error?.message ?? none));
    note.hidden = items.length > 0;
    find('key-list').replaceChildren(...items.map((item) => this.#item(item)));
    find('key-list').scrollTop = 0;
    find('keys-next').hidden = !next;
    find('keys-previous').hidden = starts.length === 1;
    this.#latest.delete('key');
    find('key').hidden = true;
  }

  #item({ key, id, size_bytes }) {
    const name = id === null ? make('span', '', `${visible(key)}…`) : make('button', 'quiet', visible(key));
    if (id !== null) name.addEventListener('click', () => this.#show(name, id));
    return make('li', '', name, make('span', 'number', size(size_bytes)));
  }

  async #show(button, id) {
    const found = await this.#get('key', { id });
    if (!found) return;
    find('key-list').querySelector('[aria-current]')?.removeAttribute('aria-current');
    button.setAttribute('aria-current', 'true');
    const panel = find('key');
    const [title, facts, value] = panel.children;
    setText(title, button.textContent);
    setText(facts, found.error?.message ?? describe(found));
    setText(value, found.value);
    value.hidden = !found.value;
    panel.hidden = false;
  }
}

function describe({ size_bytes, is_cut_off, version, revision, writes, lease }) {
  const length = size(size_bytes) + (is_cut_off ? ', of which only the start is shown' : '');
  const facts = [length, `version ${version}`, `revision ${revision}`, writes === 1 ? '1 write' : `${count(writes)} writes`];
  return [...facts, ...(lease ? [`lease ${lease}`] : [])].join(' · ');
}
