// Formats durations, sizes, absence kinds, faults and standings for display.

const KINDS = {
  migrate_out: 'migration', migrate_in: 'migration', vcpu: 'vCPU change', memory: 'memory change',
  device: 'device change', network: 'network change', storage: 'storage change',
  vswitch: 'virtual switch change', freeze: 'freeze', snapshot: 'VM snapshot', suspend: 'suspend', reboot: 'reboot',
  redeploy: 'redeployment', custom: 'custom change',
};

const STATES = {
  normal: 'normal', inactive: 'inactive', catching_up: 'catching up', failed: 'failed', unlinked: 'unreachable',
  stopped: 'stopped', paused: 'paused', unknown: 'no data', joining: 'not joined yet', other_disk: 'unregistered disk',
  waiting: 'reachable again',
};

export const kind = (name) => (Object.hasOwn(KINDS, name) ? KINDS[name] : String(name));
export const fault = (name) => `${String(name).replaceAll('_', ' ')} fault`;
export const state = (name) => (Object.hasOwn(STATES, name) ? STATES[name] : String(name));

export function duration(ms) {
  if (ms < 995) return `${Math.max(1, Math.round(ms))} ms`;
  if (ms < 9950) return `${(ms / 1000).toFixed(1)} s`;
  const s = Math.round(ms / 1000);
  if (s < 120) return `${s} s`;
  const minutes = Math.round(s / 60);
  if (minutes < 120) return `${minutes} min`;
  const hours = Math.round(minutes / 60);
  return hours < 48 ? `${hours} h` : `${Math.round(hours / 24)} days`;
}

const UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];

export function size(bytes) {
  const unit = Math.min(UNITS.length - 1, Math.max(0, Math.floor(Math.log2(bytes || 1) / 10)));
  const value = bytes / 1024 ** unit;
  return `${value < 10 && unit ? value.toFixed(1) : Math.round(value)} ${UNITS[unit]}`;
}

export const count = (number) => Math.round(number).toLocaleString('en');

/** Format a time of day, with the date if it is not today. */
export function clock(date, withSeconds = true) {
  const parts = { hour: '2-digit', minute: '2-digit', hourCycle: 'h23', ...(withSeconds && { second: '2-digit' }) };
  const time = date.toLocaleTimeString([], parts);
  return date.toDateString() === new Date().toDateString() ? time : `${date.toLocaleDateString()} ${time}`;
}
