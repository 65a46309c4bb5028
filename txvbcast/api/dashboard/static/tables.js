// The detail tables: members, events, past absences, catch-up backlog, leases, adapters, disk and versions.

import { find, make, setText, show } from './elements.js';
import { clock, count, fault, kind, duration, size, state } from './format.js';

const LONG_WORD = /(\S{24,})/u;

export function renderTables(model) {
  const { view } = model;
  for (const element of document.querySelectorAll('.here')) setText(element, view.name);
  members(view);
  events(view.events);
  absences(model);
  pauses(view);
  backlog(model);
  leases(model);
  adapters(view.adapters);
  definitions('disk', disk(view.disk));
  definitions('versions', [
    ['txvbcast', `${view.versions.txvbcast} on ${view.name}`],
    ['Feature level', `${view.versions.level}, supported by all members`],
    ['Python', view.versions.python],
    ['SQLite', view.disk?.sqlite],
  ]);
}

/** Render a section's table rows, or its placeholder text if there are none. */
function rows(id, found, make, empty) {
  const section = find(id);
  const note = section.querySelector('.empty');
  if (empty !== undefined) setText(note, empty);
  note.hidden = found.length > 0;
  section.querySelector('table').hidden = !found.length;
  show(section.querySelector('tbody'), found, () => found.map((each) => labelled(make(each), section.querySelectorAll('th'))));
}

/** Give each cell its column's name, which a narrow screen shows in place of the table's head. */
function labelled(tableRow, heads) {
  heads.forEach((head, column) => (tableRow.cells[column].dataset.label = head.textContent));
  return tableRow;
}

/** Return a cell that breaks only those words that are too long for any column. */
const cell = (text) => make('td', '', ...String(text).split(LONG_WORD).filter(Boolean).map((part) => (LONG_WORD.test(part) ? make('span', 'long', part) : part)));

const row = (...cells) => make('tr', '', ...cells.map((each) => (each instanceof Element ? each : cell(each))));
const number = (text) => make('td', 'number', text);

function members(view) {
  const found = view.members.map(({ node_id, name, state, fault, role, peer, version, lag }) => (
    { node_id, name, state, fault, role: node_id === view.master ? 'master' : role, peer, version, lag }
  ));
  rows('member-table', found, (each) =>
    row(
      each.name,
      number(each.node_id),
      make('td', each.fault || ['failed', 'unlinked'].includes(each.state) ? 'bad' : '', each.fault ? fault(each.fault) : state(each.state)),
      each.role,
      each.peer ?? '–',
      each.version ?? '–',
      number(Number.isInteger(each.lag) ? count(each.lag) : '–'),
    ),
  );
}

function events(found) {
  rows('events', found, (each) => row(clock(new Date(each.time_s * 1000)), each.summary, each.reason));
}

/** Name the fault or catch-up that has caused a past absence, or return an empty string if it was planned. */
const unplanned = (past) => (past.fault ? fault(past.fault) : past.catch_up ? state('catching_up') : '');

function absences(model) {
  const found = model.view.absences.map((each) => ({ ...each, name: model.name(each.member), ...(unplanned(each) && { announced_ms: 0 }) }));
  const longest = Math.max(1, ...found.map((each) => Math.max(each.announced_ms, each.actual_ms)));
  rows('absences', found, (each) =>
    row(
      clock(new Date(each.began * 1000)),
      each.name,
      (unplanned(each) || kind(each.kind)) + (each.outcome === 'done' ? '' : ` (${each.outcome})`),
      number(each.announced_ms ? duration(each.announced_ms) : ''),
      number(duration(each.actual_ms)),
      make('td', '', unplanned(each) ? '' : bar(each, longest)),
    ),
  );
}

/** Show how many of the connected node's recent pauses were announced. */
function pauses({ name, pauses: { days, announced, unannounced } }) {
  const remedy = unannounced ? ' Run "vbcast platform" on that host to see how to announce the others.' : '';
  find('pauses').hidden = announced + unannounced === 0;
  setText(find('pauses'), `Announced: ${announced} of ${announced + unannounced} pauses of ${name} in the last ${days} days.${remedy}`);
}

/** Draw an absence's actual duration as a bar, with a mark at the announced duration. */
function bar(absence, longest) {
  const isLate = absence.announced_ms && absence.actual_ms > absence.announced_ms;
  const actual = make('i');
  const announced = make('u');
  actual.style.width = `${(100 * absence.actual_ms) / longest}%`;
  announced.style.left = `${(100 * absence.announced_ms) / longest}%`;
  const whole = make('div', isLate ? 'bar late' : 'bar', actual, announced);
  whole.setAttribute('role', 'img');
  whole.setAttribute('aria-label', isLate ? 'longer than announced' : 'within the announced time');
  return whole;
}

function askMaster(model, what) {
  const { master } = model.view;
  return `Only the master tracks ${what}${master === null ? '' : `; see the dashboard on ${model.name(master)}`}.`;
}

function backlog(model) {
  const { view } = model;
  const found = view.members.filter((member) => member.owed_entries && member.state !== 'normal');
  const entries = found.map(({ name, owed_entries, owed_bytes }) => ({ name, owed_entries, owed_bytes }));
  const empty = view.master === view.node_id ? 'None.' : askMaster(model, 'this');
  rows('backlog', entries, (each) => row(each.name, number(count(each.owed_entries)), number(size(each.owed_bytes))), empty);
}

function leases(model) {
  const { leases: known, master, node_id } = model.view;
  const held = (known?.held ?? []).map((each) => ({ ...each, name: model.name(each.member) }));
  const suspended = master === node_id ? 'None is suspended by an absence.' : askMaster(model, 'which are suspended');
  const empty = known?.count ? `${count(known.count)} active. ${suspended}` : 'None.';
  rows('leases', held, (each) => row(each.name, kind(each.kind), each.keys.join(', ') || `leases: ${each.leases}`), empty);
}

function adapters(documents) {
  const found = documents.map(({ adapter, state, where, problem }) => ({ adapter, state, where, problem }));
  rows('adapters', found, (each) => {
    const isConnected = each.state === 'connected';
    return row(each.adapter, make('td', isConnected ? '' : 'bad', isConnected ? 'connected' : 'disconnected'), isConnected ? each.where : each.problem);
  });
}

function disk(known) {
  if (!known) return [];
  const state = known.standing_ms ? `stalled for ${duration(known.standing_ms)}` : known.shortage || 'OK';
  const free = known.size_bytes ? `${size(known.free_bytes)} of ${size(known.size_bytes)}` : '';
  return [['State', state], ['Free', free], ...(known.full_in_ms ? [['Full in', duration(known.full_in_ms)]] : [])];
}

function definitions(id, pairs) {
  const known = pairs.filter(([, value]) => value);
  show(find(id).querySelector('dl'), known, () => known.flatMap(([name, value]) => [make('dt', '', name), make('dd', '', value)]));
}
