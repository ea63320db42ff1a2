// SPDX-License-Identifier: Apache-2.0
//
// Reads the frames of the node from /live, one JSON document per line, and draws each.

import {drawGraph} from './graph.js';
import {drawHealth} from './health.js';
import {HISTORY, clearTables, drawEvents, drawTables} from './tables.js';
import {formatCount, formatRate, formatUptime, nameShortener, setText, sparkline} from './text.js';

const RETRY_MS = 2000;
const NO_ANSWER = 'The node does not answer.';
// The node sends a frame at least every few seconds.
const SILENCE_MS = 20000;
// A tab that is hidden for this long disconnects, which frees its place among the viewers.
const HIDDEN_MS = 300000;
// Frames that follow events come sooner than this, and would give uneven rates.
const RATE_WINDOW_MS = 900;

const byId = id => document.getElementById(id);

// Rates in bytes per second, by the name of the peer. The node's own name has those of the endpoint.
let rates = new Map();
let sample = null;
// The node and the access of the latest frame. Behind a load balancer, they can change with each response.
let source = null;
let hiddenAt = performance.now();

function updateRates(frame) {
  const elapsed = sample ? frame.clock_ms - sample.clock : Infinity;
  if (elapsed < RATE_WINDOW_MS) return;
  const counters = new Map([[frame.node, frame.traffic], ...frame.links.rows.map(link => [link.name, link])]);
  const next = new Map();
  for (const [name, now] of counters) {
    const before = sample?.counters.get(name);
    if (!before) continue;
    // The counters of a new link to the same peer begin at 0.
    const [sent, received] = ['sent', 'received'].map(key => 1000 * Math.max(0, now[key] - before[key]) / elapsed);
    next.set(name, {sent, received, history: [...rates.get(name)?.history ?? [], sent + received].slice(-HISTORY)});
  }
  rates = next;
  sample = {clock: frame.clock_ms, counters};
}

function drawTotals(frame) {
  const {members, neighbours, channels} = frame;
  const sum = ({rows}, count) => rows.reduce((total, row) => total + count(row), 0);
  const features = {
    voters: frame.voters.total,
    entities: sum(frame.entities, kind => kind.running + kind.idle),
    queues: sum(frame.queues, queue => queue.stored),
    services: frame.services.total,
    groups: frame.groups.total,
    maps: frame.maps.total
  };
  const totals = {members: members.total - members.unreachable, neighbours, channels, ...features};
  for (const [name, total] of Object.entries(totals)) setText(byId(`total-${name}`), formatCount(total));
  for (const name of Object.keys(features)) byId(`total-${name}`).parentElement.hidden = byId(name).hidden;
  setText(byId('total-unreachable'), members.unreachable ? `${formatCount(members.unreachable)} down` : '');
  const {spare} = frame.voters;
  setText(byId('total-spare'), spare === undefined ? '' : spare < 0 ? 'no majority' : `${formatCount(spare)} may still fail`);
  byId('total-spare').classList.toggle('bad', spare < 0);
  setText(byId('total-asleep'), frame.channels_asleep ? `${formatCount(frame.channels_asleep)} asleep` : '');
  const traffic = rates.get(frame.node);
  setText(byId('total-traffic'), traffic ? formatRate(traffic.sent + traffic.received) : '–');
  byId('traffic-history').replaceChildren(sparkline(traffic?.history ?? [], HISTORY));
}

function draw(frame) {
  if (source !== `${frame.access} ${frame.node}`) {
    source = `${frame.access} ${frame.node}`;
    rates = new Map();
    clearTables();
  }
  const shorten = nameShortener(frame.members.rows.map(member => member.name));
  document.title = `${frame.node} · barrel_p2p`;
  setText(byId('node'), frame.node);
  setText(byId('about'), `barrel_p2p · OTP ${frame.otp} · up ${formatUptime(frame.uptime_s)}`);
  showStatus(frame.draining ? 'draining' : 'live');
  updateRates(frame);
  drawGraph(frame, rates, shorten);
  drawTables(frame, rates, shorten);
  drawTotals(frame);
  drawHealth(frame);
  drawEvents(frame.events, shorten);
}

function showStatus(status, problem = '') {
  document.body.dataset.status = status;
  setText(byId('status'), status);
  setText(byId('problem'), problem);
  byId('problem').hidden = !problem;
  byId('health').hidden = ['offline', 'paused'].includes(status);
}

const isPaused = () => document.hidden && performance.now() - hiddenAt > HIDDEN_MS;

// A response can also come from the application's login, or from a proxy.
async function explainRefusal(response) {
  if (response.type === 'opaqueredirect' || response.ok || response.status === 401) return 'Your login has ended. Reload the page.';
  const isText = response.headers.get('content-type')?.startsWith('text/plain');
  return isText ? await response.text() : `The server answers with the status ${response.status}.`;
}

// Returns when the response ends or the tab is paused. The result is a problem, or null if frames have arrived until then.
async function readFrames() {
  const abort = new AbortController();
  let watchdog = setTimeout(() => abort.abort(), SILENCE_MS);
  let problem = NO_ANSWER;
  try {
    const response = await fetch('live', {signal: abort.signal, cache: 'no-store', redirect: 'manual'});
    if (response.headers.get('content-type') !== 'application/x-ndjson') return await explainRefusal(response);
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let pending = '';
    let parts = 0;
    for (let part = await reader.read(); !part.done && !isPaused(); part = await reader.read()) {
      clearTimeout(watchdog);
      watchdog = setTimeout(() => abort.abort(), SILENCE_MS);
      const lines = (pending + part.value).split('\n');
      pending = lines.pop();
      if (lines.length) {
        draw(JSON.parse(lines.at(-1)));
        parts++;
      }
    }
    // A node that stops sends a single frame, and must not be asked again at once.
    if (parts > 1) problem = null;
  } catch (error) {
    console.warn(error);
  } finally {
    clearTimeout(watchdog);
    abort.abort();
  }
  return problem;
}

document.addEventListener('visibilitychange', () => { hiddenAt = performance.now(); });

for (;;) {
  const problem = isPaused() ? null : await readFrames();
  sample = null;
  if (isPaused()) showStatus('paused');
  else if (problem === null) continue;
  else showStatus('offline', `${problem} This page keeps trying.`);
  await new Promise(resolve => setTimeout(resolve, RETRY_MS));
}
