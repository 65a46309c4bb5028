// Operator actions: announce an absence, end an absence, move the master.

import { request } from './api.js';
import { find, make, setText } from './elements.js';
import { kind, duration } from './format.js';

export class Actions {
  mayOperate = false;

  constructor(model, feed) {
    this.model = model;
    this.feed = feed;
    this.kinds = [];
    find('announce').addEventListener('click', () => this.#announce());
    find('move').addEventListener('click', () => this.#move());
    const announcing = find('announcing');
    announcing.addEventListener('input', () => this.#dryRun());
    this.#onSubmit(announcing, (form) => this.#submitAbsence(form));
    this.#onSubmit(find('moving'), (form) => this.#submitMove(form));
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
      await request('DELETE', `/v1/inactive/${change}`);
    } catch (error) {
      setText(find('announcements'), error.message);
      button.replaceWith(make('span', 'bad', error.message));
    }
  }

  #onSubmit(dialog, act) {
    dialog.querySelector('form').addEventListener('submit', async (event) => {
      if (event.submitter?.value !== 'go') return;
      event.preventDefault();
      const answer = dialog.querySelector('.answer');
      event.submitter.disabled = true;
      setText(answer, 'Waiting for the cluster…');
      try {
        await act(event.target);
        dialog.close();
        if (!this.feed.isHome) this.feed.goHome();
      } catch (error) {
        setText(answer, error.message);
      } finally {
        event.submitter.disabled = false;
      }
    });
  }

  #open(id, name, members) {
    const dialog = find(id);
    const options = members.map((member) => new Option(member.name, member.node_id));
    dialog.querySelector(`[name=${name}]`).replaceChildren(...options);
    setText(dialog.querySelector('.answer'), '');
    dialog.showModal();
    return dialog;
  }

  // --- announcing an absence ---

  #announce() {
    const { members } = this.model.view;
    const dialog = this.#open('announcing', 'member', members.filter((member) => member.state === 'normal'));
    const kinds = dialog.querySelector('[name=kind]');
    if (!kinds.options.length) kinds.append(...this.kinds.map((each) => new Option(kind(each) === each ? each : `${kind(each)} (${each})`, each)));
    kinds.value = 'reboot';
    this.#dryRun();
  }

  #absence(form) {
    const seconds = Number(form.elements.seconds.value);
    return {
      member: Number(form.elements.member.value),
      kind: form.elements.kind.value,
      ...(seconds && { expected_ms: Math.round(seconds * 1000) }),
    };
  }

  /** Show whether the absence would be safe now, using a dry run. */
  async #dryRun() {
    const form = find('announcing').querySelector('form');
    const absence = this.#absence(form);
    const answer = form.querySelector('.answer');
    this.latestDryRun = absence;
    try {
      const result = await request('POST', '/v1/inactive', { ...absence, dry_run: true });
      if (this.latestDryRun !== absence) return;
      setText(answer, result.safe ? 'This absence is safe now.' : `This absence is unsafe now: ${result.unsafe}.`);
    } catch (error) {
      setText(answer, error.message);
    }
  }

  async #submitAbsence(form) {
    const result = await request('POST', '/v1/inactive', { ...this.#absence(form), on_timeout: 'refuse' });
    if (result.confirmed) {
      setText(find('announcements'), `Absence of ${this.model.name(result.member)} confirmed for ${duration(result.expected_ms)}.`);
      return;
    }
    throw new Error(`The absence was refused. ${result.unsafe ? `It is unsafe: ${result.unsafe}.` : 'The cluster did not confirm it.'}`);
  }

  // --- moving the master ---

  #move() {
    const { members, master } = this.model.view;
    this.#open('moving', 'to', members.filter((member) => member.node_id !== master && member.state === 'normal'));
  }

  async #submitMove(form) {
    await request('POST', '/v1/master', { to: Number(form.elements.to.value) });
  }
}
