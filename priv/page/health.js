// SPDX-License-Identifier: Apache-2.0
//
// Draws whether the node is ready, and the findings of doctor.

import {formatCount, html, setText} from './text.js';

const LEVELS = ['error', 'warning', 'notice'];

const byId = id => document.getElementById(id);

// `findings` is null until the first check has ended.
export function drawHealth({unready, findings}) {
  const {counts, rows} = findings ?? {counts: {}, rows: []};
  const levels = LEVELS.filter(level => counts[level]);
  const total = levels.reduce((sum, level) => sum + counts[level], 0);
  const summary = levels.map(level => `${formatCount(counts[level])} ${level}${counts[level] > 1 ? 's' : ''}`);
  if (total > rows.length) summary.push(`the first ${rows.length} shown`);

  byId('health').className = severity(unready, findings);
  setText(byId('readiness'), headline(unready, counts));
  setText(byId('summary'), findings ? summary.join(', ') || 'no findings' : 'checking…');
  byId('notices').hidden = !counts.notice;
  drawItems([...unready.map(what => item('error', 'not ready', html('bdi', '', what))), ...rows.map(findingItem)]);
}

// A node stays ready in a netsplit, because a load balancer must not take all nodes out.
function headline(unready, counts) {
  if (unready.length) return 'Not ready';
  return counts.error || counts.warning ? 'Needs attention' : 'Ready';
}

function severity(unready, findings) {
  if (unready.length || findings?.counts.error) return 'error';
  if (!findings) return 'notice';
  return findings.counts.warning ? 'warning' : 'good';
}

function item(level, label, ...content) {
  return html('li', level, html('span', 'badge', label), html('div', '', ...content));
}

function findingItem({level, what, remedy, consequences, table}) {
  const element = item(level, level, html('bdi', '', what), html('p', 'faint', html('bdi', '', remedy)));
  const results = consequences.map(text => html('p', 'consequence', 'As a result, ', html('bdi', '', text)));
  element.lastChild.append(...results);
  const section = table && byId(table);
  if (section && !section.hidden) {
    const heading = section.querySelector('h2').firstChild.textContent;
    element.append(Object.assign(html('a', '', heading), {href: `#${table}`}));
  }
  return element;
}

// Leaves equal items in place, which keeps the user's selection and focus.
function drawItems(items) {
  const list = byId('findings');
  while (list.children.length > items.length) list.lastChild.remove();
  items.forEach((element, i) => {
    if (!list.children[i]) list.append(element);
    else if (!element.isEqualNode(list.children[i])) list.children[i].replaceWith(element);
  });
}
