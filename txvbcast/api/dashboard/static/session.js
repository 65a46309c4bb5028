// The login form, the name of the current user, and logging out.

import { credentials, hasToken, logOut, request, setToken } from './api.js';
import { find, setText } from './elements.js';

const PROBLEM = 'logout-problem';
const RETRY_MS = 2000;
const RENEW_MS = 60_000; // a session ends after an hour without requests

/** Resolve once the user may view the dashboard. Until then, show the login form. */
export async function logIn() {
  let problem = sessionStorage.getItem(PROBLEM) ?? '';
  sessionStorage.removeItem(PROBLEM);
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
      problem = error.status === 401 ? 'Your session has ended.' : error.message;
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

/** End the session on all nodes. If that fails, say so, but still discard this browser's copy of the token. */
async function endSession() {
  try {
    await request('DELETE', '/page/session');
  } catch (error) {
    if (!isRejection(error)) sessionStorage.setItem(PROBLEM, `Logged out in this browser only: ${error.message}`);
  }
  logOut();
}

function begin(user) {
  setText(find('user-name'), user);
  find('user').hidden = !user;
  find('log-out').hidden = !hasToken(); // a certificate has no session
  find('log-out').addEventListener('click', endSession);
  find('dashboard').hidden = false;
  addEventListener('storage', () => location.reload()); // another tab has logged in or out
  if (hasToken()) setInterval(() => request('GET', '/page/session').catch((error) => isRejection(error) && location.reload()), RENEW_MS);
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
        setToken((await request('POST', '/page/session', undefined, credentials(`Basic ${basic}`))).token);
        form.hidden = true;
        find('seen').hidden = false;
        form.reset();
        resolve();
      } catch (error) {
        setText(answer, `Cannot log in: ${error.message}`);
        password.select();
      } finally {
        go.disabled = false;
      }
    };
  });
}
