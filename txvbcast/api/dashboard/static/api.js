// Requests to the nodes, and the session token that authenticates them.

const TOKEN = 'session';
const TIMEOUT_MS = 5000;

export const hasToken = () => localStorage.getItem(TOKEN) !== null;

export function setToken(token) {
  if (token === null) localStorage.removeItem(TOKEN);
  else localStorage.setItem(TOKEN, token);
}

/** Call `listener` whenever another tab has logged in or out. */
export const onTokenChanged = (listener) => addEventListener('storage', ({ key }) => [TOKEN, null].includes(key) && listener());

/**
 * Return the options for `fetch` that authenticate a request. Without `credentials: 'omit'`, a rejected password or
 * token would open the browser's own password dialog. Without a token, the browser may present a certificate.
 */
export function credentials(authorization = hasToken() && `Bearer ${localStorage.getItem(TOKEN)}`) {
  return authorization ? { headers: { authorization }, credentials: 'omit' } : {};
}

/**
 * Send a request and return its JSON response. An error has the HTTP `status`, if there was a response.
 * `options` are those of `fetch`, and `origin` is by default the node that served this dashboard.
 */
export async function request(method, path, { json, timeoutMs = TIMEOUT_MS, origin = location.origin, options = credentials() } = {}) {
  let response;
  try {
    response = await fetch(origin + path, { method, body: json && JSON.stringify(json), signal: AbortSignal.timeout(timeoutMs), ...options });
    if (response.ok) return await response.json();
  } catch {
    throw new Error('The node that served this dashboard is not responding. Open the dashboard on another node.');
  }
  throw await refusalIn(response);
}

/** Return the error for a node that responds, but does not do what it was asked. */
export const refusal = (reason, status) => Object.assign(new Error(reason), { status, isRefusal: true });

/** Return the error for an unsuccessful response. That to an oversized request, or from a proxy, is not JSON. */
async function refusalIn(response) {
  const problem = await response.json().catch(() => null);
  return refusal(problem?.detail ?? `HTTP status ${response.status} ${response.statusText}`.trim(), response.status);
}

/** Return whether the node at `origin` responds at all. */
export const responds = (origin, signal) =>
  fetch(`${origin}/page/icon.svg`, { mode: 'no-cors', credentials: 'omit', signal }).then(() => true, () => false);

/** Call `onEvent` with the kind and data of each server-sent event. Unlike `EventSource`, this can send a token. */
export async function readEvents(url, options, onEvent) {
  const response = await fetch(url, options);
  if (!response.ok) throw await refusalIn(response);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const frames = (rest + chunk.value).split('\n\n');
    rest = frames.pop();
    for (const frame of frames) {
      const event = /^event: (\w+)\ndata: (.*)$/s.exec(frame);
      if (event && !options.signal.aborted) onEvent(event[1], JSON.parse(event[2]));
    }
  }
}
