// Operator actions: announce an absence, end an absence, move the master.

import { request } from './api.js';
import { find, setText } from './elements.js';
import { clock, kind, duration } from './format.js';
import { checkSession, loggedOut } from './session.js';

const WAIT_MS = 5000; // for the cluster to confirm an absence
const CHANGE_MS = 10_000; // for the node's response to a change

export class Actions {
  #mayEnd = [];
  #kinds = [];
  #latestDryRun = null;
  #waiting = new Map(); // by dialog, the submission whose response it waits for

  constructor(model, feed) {
    this.model = model;
    this.feed = feed;
    find('announce').addEventListener('click', () => this.#announce());
    find('move').addEventListener('click', () => this.#move());
    const announcing = find('announcing');
    announcing.addEventListener('input', () => this.#dryRun());
    this.#setUp(announcing, 'Cancelling the announcement…', (form, submission) => this.#submitAbsence(form, submission));
    this.#setUp(find('moving'), 'It is too late to cancel the move.', (form, submission) => this.#submitMove(form, submission));
  }

  now() {
    return this.feed.now();
  }

  allow(here) {
    this.#mayEnd = here.may_end ?? this.#mayEnd;
    this.#kinds = here.kinds;
    find('actions').hidden = !here.may_operate;
  }

  mayEnd(id) {
    return this.#mayEnd.includes(id);
  }

  /** End a member's absences through the connected node or, failing that, through the one that served this dashboard. */
  async end(id) {
    const path = `/page/end-absence?member=${id}`;
    const name = this.model.name(id);
    const other = this.feed.otherRoute();
    let refused = '';
    const throughHome = (error) => {
      if (error?.isRefusal) refused = `${this.model.view.name} refuses: ${error.message}. `;
      return request('POST', path);
    };
    notify(`Ending the absence of ${name}…`);
    try {
      const { ended } = await (other ? request('POST', path, other).catch(throughHome) : throughHome());
      const asked = `${name} is asked to end its absence${find('actions').hidden ? ', if you have announced it' : ''}.`;
      notify(ended === false ? `${name} has no absence that you may end.` : `${asked} It returns only if it is running.`, id);
    } catch (error) {
      checkSession(error);
      notify(error.status ? `Cannot end the absence of ${name}: ${error.message}` : refused + unknown(error));
    }
  }

  /** Remove a notice about a member's absence once the member is back. */
  onUpdate() {
    const { member } = find('notice').dataset;
    if (member && this.model.member(Number(member))?.state === 'normal') notify('');
  }

  /** Let Enter or the main button call `act`. If the dialog is closed while it waits, the notice gets the outcome. */
  #setUp(dialog, cancelled, act) {
    const form = dialog.querySelector('form');
    const answer = dialog.querySelector('.answer');
    const cancel = () => {
      const submission = this.#waiting.get(dialog);
      if (submission) {
        submission.isCancelled = true;
        notify(cancelled);
      }
      this.#setWaiting(dialog, null);
      dialog.close();
    };
    dialog.querySelector('.cancel').addEventListener('click', cancel);
    dialog.addEventListener('cancel', cancel);
    form.addEventListener('keydown', (event) => {
      if (event.key !== 'Enter' || event.target.tagName !== 'SELECT') return;
      event.preventDefault();
      form.requestSubmit();
    });
    form.addEventListener('submit', async (event) => {
      event.preventDefault();
      if (this.#waiting.get(dialog)) return;
      const submission = { isCancelled: false };
      this.#latestDryRun = null;
      this.#setWaiting(dialog, submission);
      setText(answer, 'Waiting for the cluster…');
      try {
        await act(form, submission);
        if (!submission.isCancelled) dialog.close();
      } catch (error) {
        checkSession(error);
        const message = error.status ? error.message : unknown(error);
        if (submission.isCancelled) notify(message);
        else setText(answer, message);
      } finally {
        if (!submission.isCancelled) this.#setWaiting(dialog, null);
      }
    });
  }

  #setWaiting(dialog, submission) {
    this.#waiting.set(dialog, submission);
    dialog.querySelector('.main').ariaDisabled = Boolean(submission); // a disabled button would lose the focus
  }

  #open(id, name, members) {
    const dialog = find(id);
    const options = members.map((member) => new Option(member.name, member.node_id));
    dialog.querySelector(`[name=${name}]`).replaceChildren(...options);
    setText(dialog.querySelector('.answer'), options.length ? '' : 'No member is available.');
    dialog.showModal();
    return dialog;
  }

  // --- announcing an absence ---

  #announce() {
    const members = this.model.view?.members ?? [];
    const dialog = this.#open('announcing', 'member', members.filter((member) => member.state === 'normal'));
    const kinds = dialog.querySelector('[name=kind]');
    if (!kinds.options.length) kinds.append(...this.#kinds.map((each) => new Option(kind(each) === each ? each : `${kind(each)} (${each})`, each)));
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
    const dialog = find('announcing');
    const form = dialog.querySelector('form');
    if (this.#waiting.get(dialog) || !form.elements.member.value) return;
    const absence = this.#absence(form);
    this.#latestDryRun = absence;
    let text = 'Enter a duration between 0.1 seconds and a year, or leave the field empty.';
    if (form.elements.seconds.validity.valid) {
      text = await request('POST', '/v1/inactive', { json: { ...absence, dry_run: true } }).then(
        (result) => (result.safe ? 'This absence is safe now.' : `This absence is unsafe now: ${result.unsafe}.`),
        (error) => checkSession(error) ?? error.message,
      );
    }
    if (this.#latestDryRun === absence) setText(form.querySelector('.answer'), text);
  }

  /** A cancelled request is not aborted, because only its response tells which absence must be ended. */
  async #submitAbsence(form, submission) {
    const json = { ...this.#absence(form), on_timeout: 'refuse', wait_ms: WAIT_MS };
    const result = await request('POST', '/v1/inactive', { json, timeoutMs: CHANGE_MS });
    const name = this.model.name(result.member);
    if (submission.isCancelled) {
      try {
        if (result.confirmed) await request('DELETE', `/v1/inactive/${result.change_id}?outcome=cancelled`);
        notify(`The absence of ${name} was cancelled.`);
      } catch (error) {
        notify(`It was too late to cancel the absence of ${name}: ${error.message}`);
      }
    } else if (result.confirmed) {
      notify('');
      setText(find('announcements'), `Absence of ${name} confirmed for ${duration(result.expected_ms)}.`);
    } else {
      const why = result.unsafe ? `It is unsafe: ${result.unsafe}.` : 'The cluster did not confirm it.';
      throw Object.assign(new Error(`The absence was refused. ${why}`), { status: 200 });
    }
  }

  // --- moving the master ---

  #move() {
    const { members = [], master } = this.model.view ?? {};
    this.#open('moving', 'to', members.filter((member) => member.node_id !== master && member.state === 'normal'));
  }

  async #submitMove(form, submission) {
    const to = Number(form.elements.to.value);
    await request('POST', '/v1/master', { json: { to }, timeoutMs: CHANGE_MS });
    notify(submission.isCancelled ? `It was too late to cancel: the master has moved to ${this.model.name(to)}.` : '');
  }
}

const unknown = (error) => `It is unknown whether the request has taken effect. ${error.message}`;

/** Show the outcome of an action, with its time. One about a `member` lasts until that member is normal. */
export function notify(text, member = '') {
  if (loggedOut.aborted) return;
  setText(find('notice'), text && `${clock(new Date())}: ${text}`);
  find('notice').dataset.member = member;
}
