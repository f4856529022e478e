// Polls the member for its report, and handles the login. All URLs are relative, so that a proxy may add a prefix.

import { CHART_SPAN_MS_MAX, findings, lossFinding, showReport } from './report.js';
import { duration, element, printable, update, words } from './view.js';

const POLL_INTERVAL_MS = 1000;
/** The time after which a request for the report counts as failed. */
const POLL_TIMEOUT_MS = 4000;
/** The same for a login, which is longer than the default timeout of a request in the server. */
const LOGIN_TIMEOUT_MS = 15_000;
/** The name under which the token is kept in the session storage, which ends with the tab. */
const TOKEN = 'kontiki-token';

const $ = selector => document.querySelector(selector);

/** The reports of the current run of the member, oldest first. */
let history = [];
let answeredAt = 0;

function showBanner(lines) {
  const [style, headline] = lines[0] ?? ['good'];
  Object.assign($('#banner'), { hidden: lines.length === 0, className: `banner ${style}` });
  update($('#banner'), ...lines.map(([style, headline, detail]) =>
    element('p', `dot ${style}`, element('b', '', ...words(headline)), ' ', element('span', 'detail', ...words(detail)))));
  const name = history.at(-1)?.name ?? 'Kontiki';
  document.title = style === 'good' ? `${name} status` : `⚠ ${name}: ${headline}`;
}

function onReport(report) {
  const last = history.at(-1);
  // The counters start again when the member does, and a load balancer may have chosen another member.
  const isSameRun = last?.member_id === report.member_id
    && Math.abs((report.time_unix_ms - report.uptime_ms) - (last.time_unix_ms - last.uptime_ms)) < POLL_INTERVAL_MS;
  history = isSameRun ? history.filter(old => report.uptime_ms - old.uptime_ms <= CHART_SPAN_MS_MAX) : [];
  history.push(report);
  answeredAt = Date.now();
  $('#login').hidden = true;
  $('#sign-out').hidden = !sessionStorage.getItem(TOKEN);
  Object.assign($('#report'), { hidden: false, className: '' });
  showBanner(findings(report));
  showReport(history);
}

function onFailure(headline, detail) {
  const age = history.length ? `The figures below are ${duration(Date.now() - answeredAt)} old. ` : '';
  $('#report').className = 'stale';
  showBanner([['critical', headline, `${detail}${age}This page keeps trying.`]]);
}

function showLogin(message) {
  history = [];
  ['#report', '#role', '#sign-out'].forEach(selector => { $(selector).hidden = true; });
  ['#name', '#about'].forEach(selector => update($(selector)));
  showBanner([]);
  update($('#login-error'), message);
  $('#login').hidden = false;
  $('#login').elements.password.focus();
}

const escapeText = (_, value) => typeof value === 'string' ? printable(value) : value;

/** Returns the member's public summary, or null. A member without its data cannot check who may read its report. */
async function fetchSummary() {
  try {
    const response = await fetch('status/health', { signal: AbortSignal.timeout(POLL_TIMEOUT_MS) });
    return JSON.parse(await response.text(), escapeText);
  } catch {
    return null;
  }
}

/** Fetches one report and shows it. Returns false if polling must wait for a login. */
async function refresh() {
  const token = sessionStorage.getItem(TOKEN);
  const name = history.at(-1)?.name ?? 'The member';
  let response, text;
  try {
    const headers = token ? { Authorization: token } : {};
    response = await fetch('status/data', { headers, signal: AbortSignal.timeout(POLL_TIMEOUT_MS) });
    text = await response.text();
  } catch {
    onFailure(`${name} is not answering.`, '');
    return true;
  }
  if (response.status === 401 || response.status === 403) {
    sessionStorage.removeItem(TOKEN);
    const expired = token ? 'Your session has expired. Sign in again.' : '';
    showLogin(response.status === 403 ? 'This user does not have the root role.' : expired);
    return false;
  }
  if (response.ok) {
    onReport(JSON.parse(text, escapeText));
    return true;
  }
  const summary = await fetchSummary();
  if (summary?.data_loss) {
    const [, headline, detail] = lossFinding(summary);
    onFailure(headline, `${detail} `);
  } else {
    const excerpt = printable(text.trim().slice(0, 300));
    onFailure(`${name} cannot report its status.`, `It responds with ${response.status}: ${excerpt}. `);
  }
  return true;
}

async function poll() {
  const continues = await refresh().catch(error => {
    onFailure('The report cannot be shown.', `${error}. If the member has been upgraded, reload the page. `);
    return true;
  });
  if (continues) setTimeout(poll, POLL_INTERVAL_MS);
}

/** Exchanges a name and a password for a token. Returns the reason if that fails. */
async function signIn(name, password) {
  const needsQuorum = 'Signing in needs a running member and a leader.';
  try {
    const response = await fetch('status/login', {
      method: 'POST',
      headers: { 'Content-Type': 'application/json' },
      body: JSON.stringify({ name, password }),
      signal: AbortSignal.timeout(LOGIN_TIMEOUT_MS),
    });
    const { token, message } = await response.json();
    if (token) sessionStorage.setItem(TOKEN, token);
    if (token || message.includes('authentication is not enabled')) return '';
    if (message.includes('invalid user ID or password')) return 'The user name or the password is wrong.';
    return response.status >= 500 ? `${message}. ${needsQuorum}` : message;
  } catch {
    return `The member did not answer. ${needsQuorum}`;
  }
}

$('#login').addEventListener('submit', async event => {
  event.preventDefault();
  const { user, password } = $('#login').elements;
  $('#login button').disabled = true;
  const failure = await signIn(user.value, password.value);
  password.value = '';
  update($('#login-error'), failure);
  if (!failure) await poll();
  $('#login button').disabled = false;
});

$('#sign-out').addEventListener('click', () => {
  sessionStorage.removeItem(TOKEN);
  location.reload();
});

poll();
