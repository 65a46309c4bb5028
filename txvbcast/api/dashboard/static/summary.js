// The summary at the top: the master, and every member that is not normal.

import { find, make, setText, show } from './elements.js';
import { clock, fault, kind, duration, state } from './format.js';

const TIMED = new Map(); // countdown elements, with their deadlines on the node's clock

const FAULTS = new Map([
  ['disk', 'its disk is stalled. Check the disk; the node then returns by itself.'],
  ['database', 'its database is unavailable or has not caught up. Start the database if it is down; the node then returns by itself.'],
]);

export function renderSummary(model, actions) {
  const { view } = model;
  const others = view.members.filter((member) => member.state !== 'normal');
  const inputs = [view.master, model.isElecting, view.unreachable, view.reachable_voters, view.members.map((each) => [each.node_id, each.name, each.state])];
  show(find('headline'), inputs, () => headline(model, others));
  const lines = others.map((member) => ({
    ...member,
    ...dueTimes(model, member.node_id),
    // A node would announce its fault again at once, so only planned changes can be ended.
    mayEnd: member.state === 'inactive' && !member.fault && actions.mayEnd(member.node_id),
  }));
  const problems = [...(view.master === null && !model.isElecting ? [`Cannot commit: ${hindranceOf(view)}.`] : []), ...problemsOf(view)];
  show(find('lines'), [lines.map(renderKey), problems], () => {
    TIMED.clear();
    return [...lines.map((line) => sentence(line, actions)), ...problems.map((text) => make('li', 'lost', text))];
  });
  setText(find('cluster'), view.cluster);
}

function hindranceOf({ hindrance, needed, voters, reachable_voters }) {
  return hindrance || (reachable_voters < needed ? `a quorum needs ${needed} of ${voters} voters` : 'no master has been elected');
}

/** Explain why the data is `ageMs` old. `refusals` has the nodes that respond, but refuse this dashboard. */
export function staleness(model, ageMs, refusals) {
  const { view } = model;
  const refused = refusals.map(({ node_id, problem }) => `${view ? model.name(node_id) : 'The node'} refuses: ${problem.message}.`);
  if (!view) return `${refused[0] ?? 'The node is not responding.'} Trying again…`;
  const silent = refusals.some(({ node_id }) => node_id === view.node_id) ? [] : [`${view.name} is not responding.`];
  return [...silent, ...refused, `This data is ${duration(ageMs)} old. Trying another node…`].join(' ');
}

/** Describe the connected node's disk, database and adapter problems, and the actions that hosts have failed to apply. */
function problemsOf({ name, level_wait, disk, adapters, actions, databases }) {
  const disconnected = adapters.filter((adapter) => adapter.state === 'lost');
  return [
    ...(level_wait ? [`Cannot commit: ${level_wait}.`] : []),
    ...(disk?.standing_ms ? [`Disk on ${name} is stalled.`] : []),
    ...(disk?.shortage ? [`Disk on ${name} is low on space: ${disk.shortage}.`] : []),
    ...databases.map((each) => `On ${name}, ${each.outage ?? each.refusal ?? `${each.pending_call}() of resource manager ${each.name} has been pending for ${duration(each.pending_ms)}`}.`),
    ...disconnected.map((each) => `Adapter ${each.adapter} on ${name} is disconnected: ${each.problem}.`),
    ...actions.flatMap((action) => action.hosts.flatMap((host) => actionProblems(action.name, host))),
  ];
}

function actionProblems(action, { name, failed_run, problem, dropped }) {
  return [
    ...(failed_run ? [`Run ${failed_run} of action ${action} failed on ${name}: ${problem}.`, `For its output, run: vbcast action show ${failed_run}`] : []),
    ...(dropped ? [`${name} was too far behind, and will not apply ${dropped} of its missed runs of action ${action}.`] : []),
  ];
}

const timeOf = (moment, now) => clock(new Date(Date.now() + moment - now));

/** Update the countdowns, and their deadlines, which were too late if the first update was delayed. */
export function count(now) {
  for (const [element, moment] of TIMED) {
    const left = moment - now;
    setText(element.previousElementSibling, timeOf(moment, now));
    setText(element, left > 0 ? `${seconds(left)} left` : `${seconds(-left)} overdue`);
    element.parentElement.classList.toggle('late', left < -500);
  }
}

const seconds = (ms) => (ms < 120_000 ? `${Math.ceil(ms / 1000)} s` : duration(ms));

const renderKey = ({ node_id, name, state, kind, fault, due, missed, mayEnd }) => [node_id, name, state, kind, fault, near(due), near(missed), mayEnd];
const near = (moment) => moment && Math.round(moment / 500);

/** Return when a member's absence is due to end and, if it failed by being overdue, the deadline that it missed. */
function dueTimes(model, id) {
  const periods = [...model.periods.values()].filter((period) => period.member === id);
  const open = periods.find((period) => period.until_ms === null);
  const before = periods.find((period) => period.until_ms === open?.since_ms && period.state === 'inactive');
  return { due: open?.due_ms ?? null, missed: (open?.state === 'failed' && before?.due_ms) || null };
}

export function title(model) {
  const { members } = model.view;
  const missing = members.filter((member) => !['normal', 'unknown'].includes(member.state)).length;
  return missing ? `${leadership(model)}, ${missing} unavailable` : leadership(model);
}

function leadership(model) {
  const { master } = model.view;
  if (master !== null) return `${model.name(master)} is master`;
  return model.isElecting ? 'The master is changing' : 'No master';
}

function headline(model, others) {
  const { master, members, unreachable = [] } = model.view;
  const normal = members.length - others.length;
  let rest = others.length ? `${normal} of ${members.length} members ${normal === 1 ? 'is' : 'are'} normal.` : allNormal(members.length);
  if (master === null && !model.isElecting) {
    const names = new Intl.ListFormat('en').format(unreachable.map((id) => model.name(id)));
    rest = names ? `${names} ${unreachable.length > 1 ? 'are' : 'is'} unreachable.` : 'Cannot commit.';
  }
  return [`${leadership(model)}. `, make('span', 'calm', rest)];
}

const allNormal = (nodes) => (nodes === 1 ? 'It is the only member.' : `All ${nodes} members are normal.`);

function sentence(member, actions) {
  const item = make('li', member.fault ? 'lost' : { inactive: '', catching_up: '', waiting: '', stopped: 'stopped', unknown: 'stopped' }[member.state] ?? 'lost');
  item.append(make('b', '', member.name), ` ${describe(member)}`);
  const time = (moment) => make('span', 'time', timeOf(moment, actions.now()));
  if (member.missed !== null) item.append(' since ', time(member.missed));
  if (member.due !== null) {
    const left = make('span', 'left');
    item.append(' until ', time(member.due), ' — ', left);
    TIMED.set(left, member.due);
  }
  if (member.mayEnd) {
    const button = make('button', 'quiet', 'End absence');
    button.setAttribute('aria-label', `End the absence of ${member.name}`);
    button.addEventListener('click', () => actions.end(member.node_id));
    button.dataset.focus = member.node_id;
    item.append(' ', button);
  }
  return item;
}

function describe(member) {
  if (member.fault) return `is inactive because of a fault: ${FAULTS.get(member.fault) ?? fault(member.fault)}`;
  if (member.state === 'inactive') return member.kind ? `is inactive (${kind(member.kind)})` : 'is inactive';
  if (member.state === 'catching_up') return 'is catching up';
  if (member.state === 'stopped') return 'was stopped';
  if (member.state === 'waiting') return 'is reachable again, and waits for a master';
  if (member.state === 'unknown') return 'may be down: this node cannot tell without a master';
  if (member.missed) return 'has failed: its absence is overdue';
  if (member.state === 'failed') return 'has failed: it became unreachable without announcing an absence';
  if (member.state === 'unlinked') return 'is unreachable from this node';
  return member.state === 'joining' ? 'has not joined yet' : state(member.state);
}

/** Describe the changes since the previous update, for screen readers. */
export function announcements(before, model) {
  const { view } = model;
  if (!before) return '';
  const was = new Map(before.members.map((member) => [member.node_id, member.state]));
  const messages = view.members
    .filter((member) => was.get(member.node_id) !== member.state)
    .map((member) => `${member.name} ${member.state === 'normal' ? 'is normal' : describe({ ...member, ...dueTimes(model, member.node_id) })}`.replace(/\.?$/, '.'));
  if (before.master !== view.master || before.isElecting !== model.isElecting) messages.push(`${leadership(model)}.`);
  return messages.join(' ');
}
