// The login form, the name of the current user, and logging out.

import { credentials, hasToken, onTokenChanged, request, setToken } from './api.js';
import { find, setText } from './elements.js';

const ENDED = 'Your session has ended.';
const RETRY_MS = 2000;
const RENEW_MS = 60_000; // a session ends after an hour without requests
const LOGIN_MS = 20_000; // checking a password is slow on purpose

const ending = new AbortController();

/** Aborted when the user has logged out, or the session has ended. */
export const loggedOut = ending.signal;

/** Call `action` every `intervalMs` until the user logs out. */
export function repeat(action, intervalMs) {
  const timer = setInterval(action, intervalMs);
  loggedOut.addEventListener('abort', () => clearInterval(timer));
}

/** Resolve once the user may view the dashboard. Until then, show the login form. */
export async function logIn() {
  onTokenChanged(() => (hasToken() ? location.reload() : find('dashboard')?.hidden || leave('')));
  let problem = '';
  for (;;) {
    try {
      const session = await request('GET', '/page/session');
      if (!session.needs_login) return begin(session.user);
    } catch (error) {
      if (!isRejection(error)) {
        setText(find('seen-by'), error.message);
        await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
        continue;
      }
      problem = error.status === 401 ? ENDED : error.message;
      if (hasToken()) {
        setToken(null);
        continue;
      }
    }
    await ask(problem);
  }
}

/** Return whether the node has rejected the user, as opposed to being unavailable. */
export const isRejection = (error) => error.status === 401 || error.status === 403;

/** Show the login form if `error` says that the session has ended. */
export function checkSession(error) {
  if (error.status === 401 && hasToken()) leave(ENDED);
}

/** Discard the session and all that it has loaded, and show the login form. A reload would need the node to respond. */
async function leave(message) {
  if (loggedOut.aborted) return;
  ending.abort();
  setToken(null);
  document.querySelectorAll('dialog').forEach((dialog) => dialog.close());
  document.querySelectorAll('#dashboard, #user, dialog, #announcements').forEach((element) => element.remove());
  document.title = 'txvbcast';
  setText(find('cluster'), document.title);
  await ask(message);
  location.reload();
}

/** End the session on all nodes. If that fails, say so, but still discard this browser's copy of the token. */
async function endSession() {
  const answer = find('login').querySelector('.answer');
  const ended = request('DELETE', '/page/session', { options: { ...credentials(), keepalive: true } });
  const waiting = 'Ending the session…';
  leave(waiting);
  const outcome = await ended.then(() => '', (error) => (isRejection(error) ? '' : `Logged out in this browser only: ${error.message}`));
  if (answer.textContent === waiting) setText(answer, outcome);
}

function begin(user) {
  setText(find('user-name'), user);
  find('user').hidden = !user;
  find('log-out').hidden = !hasToken(); // a certificate has no session
  find('log-out').addEventListener('click', endSession);
  find('dashboard').hidden = false;
  if (hasToken()) repeat(() => request('GET', '/page/session').catch((error) => isRejection(error) && location.reload()), RENEW_MS);
}

function ask(problem) {
  const form = find('login');
  const answer = form.querySelector('.answer');
  const { user, password, go } = form.elements;
  setText(answer, problem);
  form.hidden = false;
  find('seen').hidden = true;
  user.focus();
  return new Promise((resolve) => {
    form.onsubmit = async (event) => {
      event.preventDefault();
      go.disabled = true;
      setText(answer, '');
      try {
        const basic = btoa(String.fromCharCode(...new TextEncoder().encode(`${user.value}:${password.value}`)));
        setToken((await request('POST', '/page/session', { options: credentials(`Basic ${basic}`), timeoutMs: LOGIN_MS })).token);
        form.hidden = true;
        find('seen').hidden = false;
        form.reset();
        resolve();
      } catch (error) {
        setText(answer, `Cannot log in: ${error.message}`);
        password.focus();
        password.select();
      } finally {
        go.disabled = false;
      }
    };
  });
}
