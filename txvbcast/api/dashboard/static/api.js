// Requests to the node that served this dashboard, and the session token that authenticates them.

const TOKEN = 'session';

export const hasToken = () => localStorage.getItem(TOKEN) !== null;

export function setToken(token) {
  if (token === null) localStorage.removeItem(TOKEN);
  else localStorage.setItem(TOKEN, token);
}

/** Discard the session and everything that it has loaded. */
export function logOut() {
  setToken(null);
  location.reload();
}

/**
 * Return the options for `fetch` that authenticate a request. Without `credentials: 'omit'`, a rejected password or
 * token would open the browser's own password dialog. Without a token, the browser may present a certificate.
 */
export function credentials(authorization = hasToken() && `Bearer ${localStorage.getItem(TOKEN)}`) {
  return authorization ? { headers: { authorization }, credentials: 'omit' } : {};
}

/** Send a request and return its JSON response. An error has the HTTP `status`, if there was a response. */
export async function request(method, path, body, options = credentials()) {
  let response, result;
  try {
    response = await fetch(location.origin + path, { method, body: body && JSON.stringify(body), ...options });
    result = await response.json();
  } catch {
    throw new Error('The node that served this dashboard is not responding. Open the dashboard on another node.');
  }
  if (!response.ok) throw Object.assign(new Error(result.detail), { status: response.status });
  return result;
}

/** Call `onEvent` with the kind and data of each server-sent event. Unlike `EventSource`, this can send a token. */
export async function readEvents(url, options, onEvent) {
  const response = await fetch(url, options);
  if (!response.ok) throw Object.assign(new Error(response.statusText), { status: response.status });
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
