// SPDX-License-Identifier: Apache-2.0
//
// Draws the tables and the list of events.

import {compareNames, formatCount, formatRate, formatRtt, formatSilence, formatTime, html, setText, sortByName, sparkline} from './text.js';

// The number of rates in a chart, about one per second.
export const HISTORY = 30;
const MAX_EVENTS = 200;

const name = text => html('bdi', 'name', text);
const badge = (kind, text = kind) => html('span', `badge ${kind}`, text);
const dash = () => html('span', 'faint', '–');
const alarm = count => count ? badge('warning', formatCount(count)) : '0';
// QUIC measures the round trip and the loss from answers, so both are out of date on a silent link.
const isSilent = link => link.silent_us !== null;
const formatLoss = link => `${(100 * link.lost_packets / Math.max(link.sent_packets, 1)).toFixed(1)} %`;

export function drawTables(frame, rates, shorten) {
  const {members, voters, links, tokens, services, groups, maps, rings, entities, raft, queues, failing, leaders} = frame;
  const node = text => Object.assign(name(shorten(text)), {title: text});
  const rate = (link, key) => rates.has(link.name) ? formatRate(rates.get(link.name)[key]) : dash();
  const someNodes = ({nodes, count}) =>
    html('span', 'badges', ...nodes.sort(compareNames).map(node), count > nodes.length ? html('span', 'faint', `+${formatCount(count - nodes.length)}`) : '');
  const pathBadge = ({path, relay}) => html('span', `badge ${path === 'direct' ? 'link' : 'tunnel'}`, path, ...relay ? [' ', node(relay)] : []);
  const rank = member => member.name === frame.node ? 0 : member.rtt_us !== null || member.channel ? 1 : member.status === 'up' ? 3 : 2;

  drawTable('members', members, sortByName(members.rows).sort((a, b) => rank(a) - rank(b)), '', [
    ['Node', '', member => name(member.name)],
    ['Address', 'optional faint', member => member.address ?? '–'],
    ['Tags', 'tags optional faint', member => html('bdi', '', member.tags || '–')],
    ['Connection', '', member => html('span', 'badges', ...memberBadges(member, frame.node))]
  ]);
  drawTable('voters', voters, voters.rows, 'Nothing uses a majority.', [
    ['Node', '', voter => name(voter.name)],
    ['State', '', ({state}) => badge(state === 'reachable' ? 'good' : 'bad', state)]
  ]);
  drawTable('links', links, sortByName(links.rows), 'This node has no link.', [
    ['Peer', '', link => html('span', 'badges', node(link.name), pathBadge(link))],
    ['Round trip', 'number', link => isSilent(link) ? badge('bad', formatSilence(link.silent_us)) : formatRtt(link.rtt_us)],
    ['Out', 'number', link => rate(link, 'sent')],
    ['In', 'number', link => rate(link, 'received')],
    ['Lost', 'number optional', link => isSilent(link) ? dash() : formatLoss(link)],
    ['Throughput', 'chart optional', link => sparkline(rates.get(link.name)?.history ?? [], HISTORY)]
  ]);
  document.getElementById('tokens').hidden = !tokens;
  if (tokens) {
    drawTable('tokens', tokens, tokens.rows, '', [
      ['Id', '', token => name(token.id)],
      ['Label', 'optional faint', token => html('bdi', '', token.label || '–')],
      ['State', '', ({state}) => !state ? dash() : badge(state === 'valid' ? 'neighbour' : 'unreachable', state)],
      ['Expires', 'faint', token => token.expires ?? '–'],
      ['Members', '', someNodes]
    ]);
  }
  drawTable('services', services, sortByName(services.rows), 'No service is registered.', [
    ['Name', '', service => name(service.name)],
    ['On', '', someNodes]
  ]);
  drawTable('groups', groups, sortByName(groups.rows).sort((a, b) => compareNames(a.scope, b.scope)), 'No group has members.', [
    ['Group', '', group => name(group.name)],
    ['Scope', 'faint', group => name(group.scope)],
    ['Members', 'number', group => formatCount(group.members)],
    ['Here', 'number optional', group => formatCount(group.local)],
    ['Nodes', 'number', group => formatCount(group.nodes)]
  ]);
  drawTable('maps', maps, sortByName(maps.rows), 'No map is open on this node.', [
    ['Name', '', map => name(map.name)],
    ['Stored', 'faint', map => map.persist ? 'on disk' : 'in memory'],
    ['Entries', 'number', map => formatCount(map.entries)]
  ]);
  drawTable('rings', rings, rings.rows, 'There is no ring.', [
    ['Name', '', ring => name(ring.name)],
    ['Nodes', 'number', ring => formatCount(ring.nodes)],
    ['Partitions', 'number optional', ring => formatCount(ring.partitions)],
    ['Held here', 'number', ring => formatCount(ring.held)],
    ['Failing here', 'number', ring => alarm(ring.failing)]
  ]);
  drawTable('entities', entities, entities.rows, 'This node runs no entities.', [
    ['Name', '', kind => name(kind.name)],
    ['Store', 'optional faint', kind => name(kind.store)],
    ['Running here', 'number', kind => formatCount(kind.running)],
    ['Kept running', 'number optional', kind => formatCount(kind.kept)],
    ['Idle', 'number optional', kind => formatCount(kind.idle)],
    ['Queued', 'number optional', kind => formatCount(kind.queued)],
    ['Wakes late by', 'number optional', kind => kind.wakes + kind.late_ms > 0 ? `${formatCount(kind.late_ms)} ms` : dash()],
    ['Failing', 'number', kind => alarm(kind.failing)],
    ['Failures', 'number optional', kind => formatCount(kind.failures)]
  ]);
  drawTable('raft', raft, raft.rows, 'This node uses no Raft group.', [
    ['Name', '', group => name(group.name)],
    ['Status', '', ({status}) => status ? badge(status === 'serving' ? 'good' : 'bad', status) : dash()],
    ['This node', 'faint', ({role}) => role === 'failed' ? badge('bad', role) : role],
    ['Servers', 'number optional', ({voters}) => voters === null ? dash() : formatCount(voters)],
    ['May still fail', 'number', ({spare}) => spare === null ? dash() : formatCount(Math.max(0, spare))]
  ]);
  drawTable('queues', queues, queues.rows, 'No queue has a job or a worker here.', [
    ['Queue', '', queue => name(queue.name)],
    ['Jobs', 'number', queue => formatCount(queue.stored)],
    ['Retrying', 'number optional', queue => formatCount(queue.retrying)],
    ['Set aside', 'number optional', queue => alarm(queue.set_aside)],
    ['Nodes', 'number', queue => queue.nodes ? formatCount(queue.nodes) : badge('unreachable', 'none')],
    ['Workers here', 'number optional', queue => formatCount(queue.workers)],
    ['Running here', 'number', queue => formatCount(queue.unacknowledged)],
    ['Done here', 'number optional', queue => queue.done === null ? '' : formatCount(queue.done)],
    ['Failed here', 'number optional', queue => queue.failures === null ? '' : formatCount(queue.failures)]
  ]);
  const details = [
    ['Key', '', job => name(job.key)],
    ['Last error', 'optional faint', job => html('bdi', '', job.error ?? '–')]
  ];
  drawTable('failing', failing, failing.rows, 'No job is failing.', [
    ['Queue', '', job => name(job.queue)],
    ...frame.access === 'details' ? details : [],
    ['Attempts', 'number', job => formatCount(job.attempts)],
    ['Next attempt', 'number', job => job.next_ms === null ? badge('warning', 'set aside') : formatTime(job.next_ms)],
    ['To retry it now', '', job => html('code', '', job.retry)]
  ]);
  const noLeaders = leaders.total === null ? 'There are too many to show. Call barrel_p2p_leader:list().' : 'No election has a candidate.';
  drawTable('leaders', leaders, sortByName(leaders.rows), noLeaders, [
    ['Name', '', leader => name(leader.name)],
    ['Leader', '', leader => leader.node === null ? badge('unreachable', 'none') : node(leader.node)],
    ['Candidates', 'number', leader => formatCount(leader.candidates)]
  ]);
}

function memberBadges(member, own) {
  if (member.name === own) return [badge('own', 'this node')];
  if (member.status !== 'up') return [badge('unreachable')];
  const channel = ['asleep', 'waking'].includes(member.channel_state) ? member.channel_state : 'channel';
  const kinds = [member.neighbour ? 'neighbour' : member.rtt_us !== null && 'link', member.channel && channel].filter(Boolean);
  if (isSilent(member)) return [badge('bad', formatSilence(member.silent_us))];
  return kinds.length ? kinds.map(kind => badge(kind)) : [dash()];
}

// A column is [heading, class, function from a row to its content]. Only cells that differ are replaced.
function drawTable(id, {total}, rows, emptyText, columns) {
  const section = document.getElementById(id);
  // A feature appears with its first use. It then stays, so that the page does not jump.
  if (total !== 0) section.hidden = false;
  if (!section.querySelector('table')) {
    const head = html('thead', '', html('tr', '', ...columns.map(([heading, className]) => html('th', className, heading))));
    section.firstElementChild.append(' ', html('small'));
    section.append(Object.assign(html('div', 'scroll', html('table', '', head, html('tbody')), html('p', 'note', '')), {tabIndex: 0}));
  }
  const body = section.querySelector('tbody');
  while (body.rows.length > rows.length) body.lastChild.remove();
  rows.forEach((row, i) => {
    const cells = columns.map(([, className, content]) => html('td', className, content(row)));
    if (!body.rows[i]) return body.append(html('tr', '', ...cells));
    cells.forEach((cell, j) => cell.isEqualNode(body.rows[i].cells[j]) || body.rows[i].cells[j].replaceWith(cell));
  });
  section.querySelector('table').hidden = rows.length === 0;
  setText(section.querySelector('.note'), rows.length ? '' : emptyText);
  setText(section.querySelector('small'), total > rows.length ? `${rows.length} of ${formatCount(total)}` : total ? formatCount(total) : '');
}

// The colour and the sentence of each kind of event. NODE and NAME stand for its fields.
const EVENTS = {
  node_up: ['good', 'NODE is a member'],
  node_down: ['bad', 'NODE is down'],
  peer_up: ['neighbour', 'NODE is a neighbour'],
  peer_down: ['member', 'NODE is no longer a neighbour'],
  joined: ['good', 'This node joined the cluster'],
  left: ['bad', 'This node left the cluster'],
  join_failed: ['bad', 'Joining NODE failed'],
  partitioned: ['bad', 'This node is partitioned'],
  healed: ['good', 'The partition has ended'],
  channel_up: ['channel', 'Channel to NODE opened'],
  channel_down: ['member', 'Channel to NODE closed'],
  service_registered: ['own', 'NAME registered on NODE'],
  service_updated: ['own', 'NAME updated on NODE'],
  service_unregistered: ['member', 'NAME unregistered on NODE'],
  service_down: ['member', 'NAME ended on NODE'],
  skipped: ['member', 'Too many events of NAME: some are not shown']
};

let seenEvents = new Set();

// Removes the tables and the events, which are those of one node.
export function clearTables() {
  for (const table of document.querySelectorAll('section table')) {
    table.closest('section').querySelector('h2 small').remove();
    table.parentElement.remove();
  }
  document.querySelector('#events ol').replaceChildren();
  seenEvents = new Set();
}

// Each frame repeats the latest events, the newest first.
export function drawEvents(events, shorten) {
  const list = document.querySelector('#events ol');
  const key = event => `${event.time}/${event.id}`;
  list.prepend(...events.filter(event => !seenEvents.has(key(event))).map(event => eventItem(event, shorten)));
  seenEvents = new Set(events.map(key));
  while (list.children.length > MAX_EVENTS) list.lastChild.remove();
  document.querySelector('#events .note').hidden = list.children.length > 0;
}

function eventItem(event, shorten) {
  const [colour, sentence] = EVENTS[event.kind] ?? ['member', event.kind];
  const words = sentence.split(/(NODE|NAME)/).map(word => word === 'NODE' ? name(shorten(event.node)) : word === 'NAME' ? name(event.name) : word);
  const reason = event.reason ? [' ', html('bdi', 'faint', `(${event.reason})`)] : [];
  return html('li', colour, html('time', '', formatTime(event.time)), html('span', '', ...words, ...reason));
}
