// What an operator may do here: announce an absence, end it, move the master.

import { find, make, say } from './elements.js';
import { kind, length } from './words.js';

/** Ask the node that has served this page. */
async function ask(method, path, body) {
  let answer;
  try {
    answer = await fetch(location.origin + path, { method, body: body && JSON.stringify(body) });
  } catch {
    throw new Error('The node that has served this page does not answer. Open the page of another one.');
  }
  const said = await answer.json();
  if (!answer.ok) throw new Error(said.detail);
  return said;
}

export class Actions {
  mayOperate = false;

  constructor(picture, feed) {
    this.picture = picture;
    this.feed = feed;
    this.kinds = [];
    find('announce').addEventListener('click', () => this.#announce());
    find('move').addEventListener('click', () => this.#move());
    const announcing = find('announcing');
    announcing.addEventListener('input', () => this.#consider());
    this.#onGo(announcing, (form) => this.#announced(form));
    this.#onGo(find('moving'), (form) => this.#moved(form));
  }

  now() {
    return this.feed.now();
  }

  allow(here) {
    this.mayOperate = here.may_operate;
    this.kinds = here.kinds;
    find('actions').hidden = !here.may_operate;
  }

  async end(change, button) {
    button.disabled = true;
    try {
      await ask('DELETE', `/v1/inactive/${change}`);
    } catch (error) {
      say(find('news'), error.message);
      button.replaceWith(make('span', 'bad', error.message));
    }
  }

  #onGo(dialog, act) {
    dialog.querySelector('form').addEventListener('submit', async (event) => {
      if (event.submitter?.value !== 'go') return;
      event.preventDefault();
      const answer = dialog.querySelector('.answer');
      event.submitter.disabled = true;
      say(answer, 'Asking the cluster…');
      try {
        await act(event.target);
        dialog.close();
        if (!this.feed.isHome) this.feed.goHome();
      } catch (error) {
        say(answer, error.message);
      } finally {
        event.submitter.disabled = false;
      }
    });
  }

  #open(id, name, members) {
    const dialog = find(id);
    const options = members.map((member) => new Option(member.name, member.node_id));
    dialog.querySelector(`[name=${name}]`).replaceChildren(...options);
    say(dialog.querySelector('.answer'), '');
    dialog.showModal();
    return dialog;
  }

  // --- an absence ---

  #announce() {
    const { members } = this.picture.view;
    const dialog = this.#open('announcing', 'member', members.filter((member) => member.state === 'normal'));
    const kinds = dialog.querySelector('[name=kind]');
    if (!kinds.options.length) kinds.append(...this.kinds.map((each) => new Option(kind(each) === each ? each : `${kind(each)} (${each})`, each)));
    kinds.value = 'reboot';
    this.#consider();
  }

  #wanted(form) {
    const seconds = Number(form.elements.seconds.value);
    return {
      member: Number(form.elements.member.value),
      kind: form.elements.kind.value,
      ...(seconds && { expected_ms: Math.round(seconds * 1000) }),
    };
  }

  /** Say whether the cluster could afford it now. */
  async #consider() {
    const form = find('announcing').querySelector('form');
    const wanted = this.#wanted(form);
    const answer = form.querySelector('.answer');
    this.considered = wanted;
    try {
      const said = await ask('POST', '/v1/inactive', { ...wanted, dry_run: true });
      if (this.considered !== wanted) return;
      say(answer, said.safe ? 'The cluster can do without it now.' : `Not now: ${said.unsafe}.`);
    } catch (error) {
      say(answer, error.message);
    }
  }

  async #announced(form) {
    const said = await ask('POST', '/v1/inactive', this.#wanted(form));
    if (said.confirmed) {
      say(find('news'), `${this.picture.name(said.member)} may go now, for ${length(said.expected_ms)}.`);
      return;
    }
    await ask('DELETE', `/v1/inactive/${said.change_id}?outcome=cancelled`);
    throw new Error(`It is taken back. ${said.unsafe ? `The cluster cannot afford it: ${said.unsafe}.` : 'Nobody has confirmed it.'}`);
  }

  // --- the master ---

  #move() {
    const { members, master } = this.picture.view;
    this.#open('moving', 'to', members.filter((member) => member.node_id !== master && member.state === 'normal'));
  }

  async #moved(form) {
    await ask('POST', '/v1/master', { to: Number(form.elements.to.value) });
  }
}
