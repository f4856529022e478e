// Shows a member's reports (`StatusReport` in report.rs). Rates are the differences between two reports.

import { bytes, count, drawChart, duration, element, latency, number, phrases, update, words } from './view.js';

/** The charts cover at most this much time, and at least CHART_SPAN_MS_MIN. */
export const CHART_SPAN_MS_MAX = 300_000;
const CHART_SPAN_MS_MIN = 30_000;
/** The share of the quota from which the page warns. */
const QUOTA_WARNING_RATIO = 0.8;
/** The replication lag from which the page warns. `kontiki status` has the same number. */
const LAG_WARNING_ENTRIES = 10_000;
/** The age of the backup from which the page warns. */
const BACKUP_WARNING_MS = 60_000;
/** The number of prefixes, and of clients, that the page lists. */
const USAGE_ROWS_MAX = 8;

const BEFORE_COMPACTION =
  'A compaction discards deleted keys and old values for good, so first save them with "etcdctl snapshot save NEW_FILE".';

const CORRUPT_ADVICE = 'The data of this member differs from that of the others. Replace the member.';

const RECOVER = 'Run "kontiki recover --help", and follow "Restore the cluster" in the disaster recovery guide.';

export const NO_LEADER_ADVICE = 'Start the members that are stopped, and check the network between them. If no leader is '
  + 'elected, run "kontiki status" with all members in --endpoints.';

/** The end of a sentence about a client's certificate, by the name of its fault. */
const CERTIFICATE_FAULTS = { untrusted: 'is no longer trusted', expired: 'has expired', expiring: 'expires soon' };

/** Whether `kontiki status --web` serves this page. It serves the pages of all members side by side. */
export const IS_BEHIND_PROXY = /\/member\/[0-9a-f]+\/status$/.test(location.pathname);

const $ = selector => document.querySelector(selector);

const nameOf = (report, id) => report.members.find(member => member.id === id)?.name || id;
const quotaRatio = ({ store }) => store.quota_bytes ? store.size_bytes / store.quota_bytes : 0;

/** Returns the age of the backup. A clock that is ahead cannot hide that the reports have stopped. */
function backupAgeMs({ backup, time_unix_ms }) {
  return time_unix_ms - Math.min(backup.complete_until_unix_ms, backup.received_unix_ms);
}

function roleOf(report, member) {
  // A member names its last leader for a while after that has gone, and a learner does so until there is a new one.
  if (member.id === report.raft.leader_id && member.is_connected) return 'Leader';
  if (member.is_learner) return 'Learner';
  return member.is_connected && report.raft.leader_id ? 'Follower' : 'Voter';
}

/** Joins the names of `members` into the subject of a sentence, followed by the verb `one` or `many`. */
function subject(report, members, one, many) {
  const names = members.map(member => nameOf(report, member.id)).sort();
  return `${new Intl.ListFormat('en').format(names)} ${names.length > 1 ? many : one}`;
}

/** Returns the line of the banner for a member that has lost data, from its report or its public summary. */
export function lossFinding({ name, data_loss }) {
  const loss = data_loss === 'wal' ? 'has lost its WAL or all its data' : 'has a damaged index or history';
  const advice = 'It waits for a repair from the other members. Run "kontiki status" with all of them in --endpoints '
    + 'to see whether they can provide it.';
  return ['critical', `${name} ${loss}.`, advice];
}

/** Returns the lines of the banner about data that is lost, or that the cluster no longer serves. */
function dataFindings(report) {
  const { raft, store, members, name } = report;
  const found = [];
  if (report.dispute) {
    found.push(['critical', 'The cluster serves no keys, because it may have started without its data.', `${report.dispute}.`]);
  }
  const separate = members.filter(member => member.is_of_other_founding);
  if (separate.length > 0) {
    found.push(['critical', `${subject(report, separate, 'belongs', 'belong')} to another founding than ${name}.`,
      `Either side may have your keys, because members that have started empty also elect a leader. ${RECOVER}`]);
  }
  if (store.fallen_from_revision) {
    const headline = `The revision has fallen from ${number(store.fallen_from_revision)} to ${number(store.revision)}.`;
    found.push(['critical', headline, `The backup has seen the higher one, and watchers miss events. ${RECOVER}`]);
  }
  const areAllRepairing = report.data_loss && raft.voters > 1 && raft.repairing_voters === raft.voters;
  if (areAllRepairing || (!raft.leader_id && raft.repairing_voters > 0 && 2 * raft.repairing_voters >= raft.voters)) {
    const headline = areAllRepairing ? 'All voting members wait for a repair.'
      : `No majority is intact: ${raft.repairing_voters} of ${raft.voters} voting members wait for a repair.`;
    found.push(['critical', headline, `Unless one receives a snapshot, the cluster cannot recover by itself. ${RECOVER}`]);
  }
  if (report.data_loss) found.push(lossFinding(report));
  return found;
}

/** Returns the line of the banner about the quota, if there is one. The member has chosen the advice. */
function quotaFindings(report) {
  const { store, alarms, name } = report;
  const quotaUsed = `${Math.floor(100 * quotaRatio(report))}% of the quota is used`;
  const hasAlarm = alarms.some(alarm => alarm.kind === 'NOSPACE');
  if (store.fillers?.length > 0) {
    const writes = new Intl.ListFormat('en').format(new Set(store.fillers.map(filler => filler.writes)));
    if (hasAlarm) return [['warning', `The store has grown most through ${writes}.`, `${quotaUsed}.`]];
    return [['critical', `${name} refuses ${writes}.`, `They have filled the quota. Other writes continue. ${store.advice}`]];
  }
  if (hasAlarm) return [];
  if (store.needs_compaction) {
    const advice = `${BEFORE_COMPACTION} Then set or shorten --auto-compaction-retention on every member, for ` +
      'example to 1h. If most of the data is current, raise the quota or delete keys.';
    return [['warning', `The history is not being compacted, and ${quotaUsed}.`, advice]];
  }
  return quotaRatio(report) >= QUOTA_WARNING_RATIO ? [['warning', `${quotaUsed}.`, store.advice ?? '']] : [];
}

/** Returns the lines of the banner about what does no harm yet, but will at the next restart or failure. */
function riskFindings(report) {
  const { raft, members } = report;
  const found = report.faulty_clients.map(({ fault, subject, address }) => {
    const headline = `The certificate of the client ${subject} at ${address ?? 'a Unix socket'} ${CERTIFICATE_FAULTS[fault]}.`;
    return fault === 'expiring' ? ['warning', headline, 'Renew it, and restart the client.'] : ['critical', headline,
      'The client may be unable to connect again. Before you restart a member, give the client a valid certificate and '
      + 'the current CA, and restart it.'];
  });
  // Only the leader knows whether a learner has caught up.
  const isFollower = raft.leader_id && raft.leader_id !== report.member_id;
  const learners = members.filter(member => isFollower ? member.is_learner && member.is_connected : member.awaits_promotion);
  for (const { id } of members.filter(member => member.is_joining)) {
    found.push(['warning', `${nameOf(report, id)} is joining, and has no vote yet.`, 'If that lasts, run "kontiki status".']);
  }
  for (const { id, name, awaits_promotion } of learners.filter(learner => !learner.is_joining)) {
    const hasNamesake = name !== 'default' && members.some(other => other.name === name && other.id !== id);
    const advice = hasNamesake
      ? 'Another member has the same name. Read the log of the learner, which says whether it waits to replace that one.'
      : `Unless it is still joining, promote it with "etcdctl member promote ${id}".`;
    const progress = awaits_promotion ? 'has caught up, but ' : '';
    found.push(['warning', `${nameOf(report, id)} ${progress}is a learner and has no vote.`, advice]);
  }
  const known = members.filter(member => member.is_connected && member.quota_bytes !== null);
  if (known.some(member => member.quota_bytes !== known[0].quota_bytes)) {
    const quotas = known.map(({ id, quota_bytes }) => `${nameOf(report, id)} has ${quota_bytes ? bytes(quota_bytes) : 'none'}`);
    found.push(['warning', `The quotas differ: ${quotas.sort().join(', ')}.`,
      'The smallest one limits the cluster, so give every member the same --quota-backend-bytes.']);
  }
  if (report.backup && backupAgeMs(report) >= BACKUP_WARNING_MS) {
    found.push(['warning', `The backup is ${duration(backupAgeMs(report))} old.`, 'Check the backup process.']);
  }
  return found;
}

/** Returns the lines of the banner as [style, headline, detail], with the most serious first. */
export function findings(report) {
  const { raft, members, name } = report;
  const voters = members.filter(member => !member.is_learner);
  const reached = voters.filter(member => member.is_connected).length;
  const reach = `${name} is connected to ${reached} of ${count(voters.length, 'voting member')}, counting itself.`;
  const found = dataFindings(report);
  if (!raft.leader_id) {
    found.push(['critical', 'No leader.', `Writes and linearizable reads fail. ${reach} ${NO_LEADER_ADVICE}`]);
  }
  for (const { kind, member_id } of report.alarms) {
    const advice = { NOSPACE: `The cluster rejects writes. ${report.store.advice ?? ''}`, CORRUPT: CORRUPT_ADVICE };
    found.push(['critical', `${kind} alarm on ${nameOf(report, member_id)}.`, advice[kind] ?? '']);
  }
  for (const { id, stuck } of members) {
    if (stuck) found.push(['critical', `${nameOf(report, id)} is stuck: ${stuck.description}.`, stuck.remedy]);
  }
  found.push(...quotaFindings(report));
  if (report.shedding) {
    found.push(['warning', `${name} sends its clients elsewhere.`, 'It refuses calls until it has caught up.']);
  }
  for (const error of report.tls_reload_errors) {
    found.push(['warning', `${name} cannot reload its TLS files.`, `Correct them before it restarts: ${error}`]);
  }
  const lost = members.filter(member => !member.is_connected && !member.is_of_other_founding);
  if (lost.length > 0) {
    found.push(['warning', `${subject(report, lost, 'is', 'are')} unreachable.`, raft.leader_id ? reach : '']);
  }
  for (const { id, is_connected, is_inactive, is_repairing, lag_entries, snapshot, stuck } of members) {
    if (stuck) continue;
    if (snapshot) {
      const state = snapshot.is_stalled ? 'is waiting for a snapshot that has stalled' : 'is receiving a snapshot';
      const progress = `It has ${bytes(snapshot.bytes)} of about ${bytes(snapshot.size_bytes)}.`;
      found.push(['warning', `${nameOf(report, id)} ${state}.`, progress]);
    } else if (is_repairing && id !== report.member_id) {
      found.push(['warning', `${nameOf(report, id)} is repairing or verifying its data.`, 'It has lost data, or is newly imported.']);
    } else if (is_connected && is_inactive) {
      found.push(['warning', `${nameOf(report, id)} is inactive.`, 'It is connected, but silent.']);
    } else if (is_connected && lag_entries >= LAG_WARNING_ENTRIES) {
      found.push(['warning', `${nameOf(report, id)} is behind.`, `It lacks ${number(lag_entries)} committed entries.`]);
    }
  }
  found.push(...riskFindings(report));
  found.sort(([a], [b]) => Number(b === 'critical') - Number(a === 'critical'));
  const connected = members.length === 1 ? 'This is the only member' : `All ${members.length} members are connected`;
  return found.length ? found : [['good', 'Healthy.', `${connected}, and no alarm is active.`]];
}

/** Shows the last of `history`, which holds the reports of one run of the member in ascending order of time. */
export function showReport(history) {
  const report = history.at(-1);
  const self = report.members.find(member => member.id === report.member_id);
  const role = self ? roleOf(report, self) : 'Not a member';
  update($('#name'), ...words(report.name));
  update($('#role'), role);
  Object.assign($('#role'), { hidden: false, className: `pill ${role === 'Leader' ? 'first' : 'muted'}` });
  update($('#about'), phrases(
    `Cluster ${report.cluster_id}`, `v${report.kontiki_version} (etcd ${report.etcd_version})`, report.io_backend,
    `up ${duration(report.uptime_ms)}`,
  ));
  showTiles(report, history.at(-2));
  showMembers(report);
  showCharts(history);
  showUsage(history);
}

/** Removes the claims about leadership from the page of a member that has stopped reporting. Its last `report` stays. */
export function showOutdated(report) {
  $('#role').hidden = true;
  showMembers({ ...report, raft: { ...report.raft, leader_id: null } });
}

function showTile(id, figure, notes, style = '') {
  Object.assign($(`#${id} .figure`), { className: `figure ${style}` });
  update($(`#${id} .figure`), figure);
  update($(`#${id} .note`), ...words(notes.filter(Boolean).join('\n')));
}

function showTiles(report, previous) {
  const { store, watches, alarms, backup, scrub } = report;
  const ago = unixMs => `${duration(report.time_unix_ms - unixMs)} ago`;
  const compacted = store.compact_revision > 0 ? `Compacted at ${number(store.compact_revision)}` : 'Never compacted';
  showTile('keys', number(store.keys), [`Revision ${number(store.revision)}`, compacted]);

  const ratio = quotaRatio(report);
  const spaceStyle = ratio >= 1 ? 'critical' : ratio >= QUOTA_WARNING_RATIO || store.needs_compaction ? 'warning' : '';
  const quota = store.quota_bytes ? `${Math.floor(100 * ratio) || '<1'}% of the ${bytes(store.quota_bytes)} quota` : 'No quota';
  showTile('space', bytes(store.size_bytes), [quota], spaceStyle);
  Object.assign($('#space .bar'), { hidden: !store.quota_bytes, className: `bar ${spaceStyle || 'first'}` });
  $('#space .bar div').style.width = `${Math.min(100, 100 * ratio)}%`;

  showTile('watchers', number(watches.watchers), [
    count(watches.streams, 'stream') + (watches.unsynced ? `, ${number(watches.unsynced)} catching up` : ''),
    previous && `${number(rate(previous, report, ({ watches }) => watches.events))} events/s`,
  ]);

  const kinds = [...new Set(alarms.map(alarm => alarm.kind))].join(', ');
  const affected = [...new Set(alarms.map(alarm => nameOf(report, alarm.member_id)))].join(', ');
  showTile('alarms', kinds || 'None', [kinds ? `On ${affected}` : 'No member has raised an alarm'], kinds && 'critical');

  if (backup) {
    const ageMs = backupAgeMs(report);
    const notes = [`Revision ${number(backup.revision)}`, `Snapshot ${ago(backup.snapshot_unix_ms)}`, backup.target];
    const style = ageMs >= BACKUP_WARNING_MS ? 'warning' : '';
    showTile('backup', ageMs < 1000 ? 'Just now' : `${duration(ageMs)} ago`, notes, style);
  } else {
    showTile('backup', 'Unknown', ['No backup of this founding has reported to this member'], 'muted');
  }

  const progress = scrub.progress_permille === null ? '' : `Running, ${Math.floor(scrub.progress_permille / 10)}% done`;
  if (scrub.interval_seconds === null) {
    showTile('scrub', 'Off', ['Stored data is not verified in the background'], 'muted');
  } else {
    const schedule = progress || `Runs every ${duration(1000 * scrub.interval_seconds)}`;
    if (scrub.completed_unix_ms) showTile('scrub', ago(scrub.completed_unix_ms), ['No damage found', schedule]);
    else showTile('scrub', 'Not yet', ['None since the start', schedule], 'muted');
  }
}

/** Returns a link to the status page of `member`, or only `text` if its URL is unknown. */
function pageLink(member, text) {
  const href = IS_BEHIND_PROXY ? `../${member.id}/status` : member.http_url && `${member.http_url}/status`;
  return href ? Object.assign(element('a', '', text), { href }) : text;
}

function showMembers(report) {
  const { raft } = report;
  const lagOf = member => {
    if (member.id === raft.leader_id) return element('span', 'muted', '–');
    if (member.snapshot) return element('span', 'warning', 'Receiving a snapshot');
    if (member.lag_entries === null) return element('span', 'muted', 'Unknown');
    return count(member.lag_entries, 'entry', 'entries');
  };
  const row = member => {
    const name = member.name || 'Not started';
    const isSelf = member.id === report.member_id;
    const role = roleOf(report, member);
    const [style, state] = member.stuck ? ['critical', 'Stuck']
      : member.is_of_other_founding ? ['critical', 'Other founding']
      : member.is_repairing ? ['warning', 'Repairing']
      : !member.is_connected ? ['critical', 'Unreachable']
      : member.is_inactive ? ['warning', 'Inactive'] : ['good', 'Connected'];
    return element('tr', '',
      element('td', '', ...isSelf ? [name, ' ', element('span', 'note', 'this member')] : [pageLink(member, name)]),
      element('td', '', role === 'Leader' ? element('b', 'first', role) : role),
      element('td', '', element('span', `dot ${style}`, state)),
      element('td', 'number', lagOf(member)),
      element('td', 'wide code muted', member.id),
      element('td', 'wide code muted', ...words(member.client_urls.join(' '))));
  };
  const members = [...report.members].sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
  update($('#members tbody'), ...members.map(row));
  update($('#raft'), phrases(
    `Term ${number(raft.term)}`, `commit index ${number(raft.commit_index)}`,
    `${count(raft.commit_index - raft.applied_index, 'entry', 'entries')} to apply`,
    `${count(raft.proposals_pending, 'write')} pending`,
  ));

  const leader = members.find(member => member.id === raft.leader_id);
  $('#lag-note').hidden = raft.leader_id === report.member_id;
  const advice = leader ? [' See ', pageLink(leader, element('span', 'word', `the status page of ${leader.name}`)), '.'] : [];
  update($('#lag-note'), 'Only the leader knows how far behind each member is, and whether it is active.', ...advice);
}

/** Returns the increase per second of the counter that `read` takes from a report. */
function rate(from, to, read) {
  return 1000 * (read(to) - read(from)) / Math.max(1, to.uptime_ms - from.uptime_ms);
}

/** Returns the mean of the durations in the histogram `field` between two reports, or null if there are none. */
function mean(from, to, field) {
  const added = to[field].count - from[field].count;
  return added > 0 ? (to[field].sum_seconds - from[field].sum_seconds) / added : null;
}

/** Describes the 99th percentile between two reports. A histogram only tells the bucket that it lies in. */
function percentile(from, to, field, noun) {
  const added = to[field].count - from[field].count;
  if (added === 0) return '';
  const { buckets } = to[field];
  const bucket = buckets.find(([, total], at) => total - (from[field].buckets[at]?.[1] ?? 0) >= 0.99 * added);
  return bucket ? `99% of ${noun} ≤ ${latency(bucket[0])}` : `1% of ${noun} > ${latency(buckets.at(-1)[0])}`;
}

function showCharts(history) {
  const [first, last] = [history[0], history.at(-1)];
  const spanMs = Math.max(CHART_SPAN_MS_MIN, last.uptime_ms - (history[1] ?? last).uptime_ms);
  const line = (label, style, value) => {
    const points = history.slice(1).map((to, at) => [last.uptime_ms - to.uptime_ms, value(history[at], to)]);
    return { label, style, points };
  };
  const rateLine = (label, style, read) => line(label, style, (from, to) => rate(from, to, read));
  const meanLine = (label, style, field) => line(label, style, (from, to) => mean(from, to, field));
  const showNote = (id, ...parts) => update($(`#${id} .note`), parts.filter(Boolean).join(' · ') || 'No activity');

  const failed = last.failed_requests - first.failed_requests;
  drawChart($('#rate'), [
    rateLine('Reads', 'first', report => report.reads.count),
    rateLine('Writes', 'second', report => report.writes.count),
    ...failed ? [rateLine('Failed', 'critical', report => report.failed_requests)] : [],
  ], { format: number, floor: 10, spanMs });
  const total = report => report.reads.count + report.writes.count;
  showNote('rate', `${count(total(last) - total(first), 'request')} in this period, ${number(failed)} failed`);

  const axis = { format: latency, floor: 0.0001, spanMs };
  drawChart($('#latency'), [meanLine('Reads', 'first', 'reads'), meanLine('Writes', 'second', 'writes')], axis);
  showNote('latency', percentile(first, last, 'reads', 'reads'), percentile(first, last, 'writes', 'writes'));
  drawChart($('#wal'), [meanLine('Durable write', 'first', 'wal_syncs')], axis);
  showNote('wal', percentile(first, last, 'wal_syncs', 'durable writes'));
}

function showUsage(history) {
  const { usage } = history.at(-1);
  const rateCell = rate => element('td', 'number', number(Math.round(10 * rate) / 10));
  const show = (id, entries, label, emptyText, moreCells = []) => {
    const row = entry => element('tr', '',
      element('td', '', ...label(entry)),
      rateCell(entry.requests_per_second),
      element('td', 'number', `${bytes(entry.received_bytes_per_second)}/s`),
      element('td', 'number', `${bytes(entry.sent_bytes_per_second)}/s`),
      ...moreCells.map(cell => cell(entry)));
    const colSpan = 4 + moreCells.length;
    const empty = element('tr', '', Object.assign(element('td', 'muted', emptyText), { colSpan }));
    update($(`#${id} tbody`), ...entries.length ? busiest(entries).map(row) : [empty]);
    update($(`#${id} .heading .note`), `Estimated over ${duration(1000 * usage.window_seconds)}`);
  };
  const prefixLabel = ({ prefix }) => [
    element('span', prefix ? 'code' : 'muted', ...words(prefix || 'Keys without a slash')),
  ];
  show('prefixes', usage.prefixes, prefixLabel,
    usage.hides_prefixes ? 'This member is configured to hide prefixes.' : 'No requests');
  show('clients', usage.clients, ({ address, user, user_agent }) => [
    element('span', 'code', ...words(address ?? 'Unix socket')),
    ' ',
    element('span', 'note', ...words([user, user_agent].filter(Boolean).join(' · '))),
  ], 'No requests', [client => rateCell(slowedRate(client))]);
}

function slowedRate(entry) {
  return entry.slowed_requests_per_second ?? 0;
}

/**
 * Returns the entries with the most requests, bytes or slowed requests. A client that lists or watches may send few
 * requests.
 */
function busiest(entries) {
  const size = entry => entry.received_bytes_per_second + entry.sent_bytes_per_second;
  const byRequests = (a, b) => b.requests_per_second - a.requests_per_second;
  const largest = [...entries].sort((a, b) => size(b) - size(a)).slice(0, USAGE_ROWS_MAX / 2);
  const slowed = entries.filter(slowedRate).sort((a, b) => slowedRate(b) - slowedRate(a)).slice(0, USAGE_ROWS_MAX / 4);
  const ranked = new Set([...slowed, ...largest, ...[...entries].sort(byRequests)]);
  return [...ranked].slice(0, USAGE_ROWS_MAX).sort(byRequests);
}
