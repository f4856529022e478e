// Polls the member for its report, and handles the login. All URLs are relative, so that a proxy may add a prefix.

import {
  CHART_SPAN_MS_MAX, IS_BEHIND_PROXY, NO_LEADER_ADVICE, findings, lossFinding, showOutdated, showReport,
} from './report.js';
import { duration, element, printable, update, words } from './view.js';

const POLL_INTERVAL_MS = 1000;
/** The time after which a request for the report counts as failed. */
const POLL_TIMEOUT_MS = 4000;
/** The same for the public summary, which is asked for after that and waits for no login. */
const SUMMARY_TIMEOUT_MS = 2000;
/** The same for a login, which is longer than the default timeout of a request in the server. */
const LOGIN_TIMEOUT_MS = 15_000;
/** The name under which the token is kept in the session storage, which ends with the tab. */
const TOKEN = 'kontiki-token';

const $ = selector => document.querySelector(selector);

/** The reports of the current run of the member, oldest first. */
let history = [];
let answeredAt = 0;
/** The latest refresh. The next one waits for it, so that an old response cannot undo a login. */
let refreshing = Promise.resolve();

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

function onFailure(headline, detail = '') {
  const age = history.length ? `The figures below are ${duration(Date.now() - answeredAt)} old. ` : '';
  $('#report').className = 'stale';
  if (history.length) showOutdated(history.at(-1));
  showBanner([['critical', headline, `${detail} ${age}This page keeps trying.`.trimStart()]]);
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

/** Joins the lines of an error response into sentences. */
function sentences(text) {
  const lines = text.slice(0, 600).split('\n').map(line => printable(line.trim())).filter(Boolean);
  return lines.map(line => line.endsWith('.') ? line : `${line}.`).join(' ');
}

/** Returns the member's public summary, or null. It needs no login, and therefore neither a quorum nor the member's data. */
async function fetchSummary() {
  try {
    const response = await fetch('status/health', { signal: AbortSignal.timeout(SUMMARY_TIMEOUT_MS) });
    return response.ok ? JSON.parse(await response.text(), escapeText) : null;
  } catch {
    return null;
  }
}

/** Returns the line of the banner that says why the member of `summary` cannot check a password, or null if it can. */
function loginObstacle(summary) {
  if (summary.data_loss) return lossFinding(summary);
  if (summary.stuck) return ['critical', `${summary.name} is stuck: ${summary.stuck.description}.`, summary.stuck.remedy];
  if (!summary.is_leaderless) return null;
  const needs = summary.is_auth_enabled
    ? 'Signing in needs a quorum, so only a client certificate gives access to the full status. ' : '';
  return ['critical', `${summary.name} has no leader.`, `${needs}${NO_LEADER_ADVICE}`];
}

/**
 * Shows why there is no report. `cause` is `timeout`, `network`, `member` for an error response of the member, or the
 * cause that `kontiki status --web` has named. `text` is the body of the response.
 */
async function explainFailure(cause, text) {
  const name = history.at(-1)?.name ?? 'The member';
  if (cause === 'network' && IS_BEHIND_PROXY) {
    return onFailure('"kontiki status --web" is not answering.', 'Start it again, and open the new URL that it prints.');
  }
  if (cause === 'rejected') return onFailure('This URL is no longer valid.', sentences(text));
  if (cause === 'denied') return onFailure(`${name} rejects the credentials of "kontiki status --web".`, sentences(text));
  if (cause === 'address') return onFailure(`"kontiki status --web" has no working URL for ${name}.`, sentences(text));
  if (cause === 'network' || cause === 'unreachable') return onFailure(`${name} is not answering.`, sentences(text));
  const summary = await fetchSummary();
  const obstacle = summary && loginObstacle(summary);
  if (obstacle) return onFailure(obstacle[1], obstacle[2]);
  if (cause === 'timeout' && !summary) return onFailure(`${name} is not answering.`);
  return onFailure(`${name} cannot report its status.`, cause === 'timeout' ? 'It is running, but slow.' : sentences(text));
}

/** Fetches one report and shows it. */
async function fetchReport() {
  const token = sessionStorage.getItem(TOKEN);
  let response, text;
  try {
    const headers = token ? { Authorization: token } : {};
    response = await fetch('status/data', { headers, signal: AbortSignal.timeout(POLL_TIMEOUT_MS) });
    text = await response.text();
  } catch (error) {
    // Some browsers report a timeout during the body as an abort.
    return explainFailure(error instanceof TypeError ? 'network' : 'timeout', '');
  }
  if (response.ok) return onReport(JSON.parse(text, escapeText));
  const proxyFailure = response.headers.get('kontiki-proxy-failure');
  if (proxyFailure || ![401, 403].includes(response.status) || !text.startsWith('etcdserver:')) {
    $('#login').hidden = true;
    return explainFailure(proxyFailure ?? 'member', text);
  }
  sessionStorage.removeItem(TOKEN);
  const expired = token ? 'Your session has expired. Sign in again.' : '';
  return showLogin(response.status === 403 ? 'This user does not have the root role.' : expired);
}

/**
 * Keeps the page current while it shows the login form. It asks for the summary, because each denied request for the
 * report would be a line in the audit log.
 */
async function awaitLogin() {
  const summary = await fetchSummary();
  if (summary && !summary.is_auth_enabled) return fetchReport();
  const obstacle = summary ? loginObstacle(summary) : ['critical', 'The member is not answering.', 'This page keeps trying.'];
  return showBanner(obstacle ? [obstacle] : []);
}

/** Brings the page up to date. `hasSignedIn` ends the wait for a login. */
function refresh(hasSignedIn) {
  refreshing = refreshing.then(() => hasSignedIn || $('#login').hidden ? fetchReport() : awaitLogin()).catch(error => {
    onFailure('The report cannot be shown.', `${error}. If the member has been upgraded, reload the page.`);
  });
  return refreshing;
}

async function poll() {
  await refresh(false);
  setTimeout(poll, POLL_INTERVAL_MS);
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
  if (!failure) await refresh(true);
  $('#login button').disabled = false;
});

$('#sign-out').addEventListener('click', () => {
  sessionStorage.removeItem(TOKEN);
  location.reload();
});

poll();
