// What stands below: absences as announced and as they were, what is owed, leases, adapters, disk and versions.

import { find, make, say, show } from './elements.js';
import { clock, count, kind, length, size } from './words.js';

export function tellTables(picture) {
  const { view } = picture;
  for (const element of document.querySelectorAll('.here')) say(element, view.name);
  absences(picture);
  owed(picture);
  leases(picture);
  adapters(view.adapters);
  facts('disk', disk(view.disk));
  facts('versions', [
    ['txvbcast', `${view.versions.txvbcast} on ${view.name}`],
    ['log', `level ${view.versions.level}, which every node understands`],
    ['Python', view.versions.python],
    ['SQLite', view.disk?.sqlite],
  ]);
}

/** Rows of a section's table; a text if there are none. */
function rows(id, found, make, empty) {
  const section = find(id);
  const note = section.querySelector('.empty');
  if (empty !== undefined) say(note, empty);
  note.hidden = found.length > 0;
  section.querySelector('table').hidden = !found.length;
  show(section.querySelector('tbody'), found, () => found.map(make));
}

const row = (...cells) => make('tr', '', ...cells.map((cell) => (cell instanceof Element && cell.tagName === 'TD' ? cell : make('td', '', cell))));
const number = (text) => make('td', 'number', text);

function absences(picture) {
  const found = picture.view.absences.map((each) => ({ ...each, name: picture.name(each.member) }));
  const longest = Math.max(1, ...found.map((each) => Math.max(each.announced_ms, each.actual_ms)));
  rows('absences', found, (each) =>
    row(
      clock(new Date(each.began * 1000)),
      each.name,
      kind(each.kind) + (each.outcome === 'done' ? '' : ` (${each.outcome})`),
      number(each.announced_ms ? length(each.announced_ms) : ''),
      number(length(each.actual_ms)),
      make('td', '', bar(each, longest)),
    ),
  );
}

/** What it took, as a bar, and what was announced, as a mark. */
function bar(absence, longest) {
  const isLate = absence.announced_ms && absence.actual_ms > absence.announced_ms;
  const took = make('i');
  const announced = make('u');
  took.style.width = `${(100 * absence.actual_ms) / longest}%`;
  announced.style.left = `${(100 * absence.announced_ms) / longest}%`;
  const whole = make('div', isLate ? 'bar late' : 'bar', took, announced);
  whole.setAttribute('role', 'img');
  whole.setAttribute('aria-label', isLate ? 'longer than announced' : 'within what was announced');
  return whole;
}

function owed(picture) {
  const { view } = picture;
  const found = view.members.filter((member) => member.owed_entries && member.state !== 'normal');
  const facts = found.map(({ name, owed_entries, owed_bytes }) => ({ name, owed_entries, owed_bytes }));
  const isKnown = view.master === view.node_id;
  const empty = isKnown || view.master === null ? 'Nothing.' : `${picture.name(view.master)}, the master, keeps count: see its page.`;
  rows('owed', facts, (each) => row(each.name, number(count(each.owed_entries)), number(size(each.owed_bytes))), empty);
}

function leases(picture) {
  const { leases: known } = picture.view;
  const held = (known?.held ?? []).map((each) => ({ ...each, name: picture.name(each.member) }));
  const empty = known?.count ? `${count(known.count)}, and none has to wait for somebody who is away.` : 'None.';
  rows('leases', held, (each) => row(each.name, kind(each.kind), each.keys.join(', ') || `${each.leases} without keys`), empty);
}

function adapters(documents) {
  const found = documents.map(({ adapter, state, where, problem }) => ({ adapter, state, where, problem }));
  rows('adapters', found, (each) => {
    const hears = each.state === 'connected';
    return row(each.adapter, make('td', hears ? '' : 'bad', hears ? 'hears' : 'hears nothing'), hears ? each.where : each.problem);
  });
}

function disk(known) {
  if (!known) return [];
  const state = known.standing_ms ? `stands still for ${length(known.standing_ms)}` : known.shortage || 'answers';
  const free = known.size_bytes ? `${size(known.free_bytes)} of ${size(known.size_bytes)}` : '';
  return [['state', state], ['free', free], ...(known.full_in_ms ? [['full in', length(known.full_in_ms)]] : [])];
}

function facts(id, pairs) {
  const known = pairs.filter(([, value]) => value);
  show(find(id).querySelector('dl'), known, () => known.flatMap(([name, value]) => [make('dt', '', name), make('dd', '', value)]));
}
