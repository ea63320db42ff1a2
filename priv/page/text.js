// SPDX-License-Identifier: Apache-2.0
//
// Builds elements and formats values. A string always becomes a text node, and is never parsed as HTML.

export function html(tag, className, ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children);
  return element;
}

export function svg(tag, attributes = {}, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  setAttributes(element, attributes);
  element.append(...children);
  return element;
}

export function setAttributes(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (element.getAttribute(name) !== String(value)) element.setAttribute(name, value);
  }
}

// Leaves equal text in place, which keeps the user's selection.
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

export const compareNames = new Intl.Collator('en', {numeric: true}).compare;
export const sortByName = rows => [...rows].sort((a, b) => compareNames(a.name, b.name));
export const formatCount = count => count.toLocaleString('en');

function scale(value, step, units) {
  let unit = 0;
  for (; value >= 999.5 && unit < units.length - 1; unit++) value /= step;
  return `${value.toFixed(unit > 0 && value < 9.95 ? 1 : 0)} ${units[unit]}`;
}

export const formatRate = bytesPerSecond => scale(bytesPerSecond, 1024, ['B/s', 'KiB/s', 'MiB/s', 'GiB/s']);
export const formatRtt = microseconds => scale(microseconds, 1000, ['µs', 'ms', 's']);

export function formatUptime(seconds) {
  const units = [[86400, 'd'], [3600, 'h'], [60, 'min']];
  const [size, unit] = units.find(([size]) => seconds >= 2 * size) ?? [1, 's'];
  return `${Math.floor(seconds / size)} ${unit}`;
}

export const formatSilence = microseconds => `silent for ${formatUptime(Math.floor(microseconds / 1e6))}`;

// A time of another day has its date.
export function formatTime(milliseconds) {
  const time = new Date(milliseconds);
  const isToday = time.toDateString() === new Date().toDateString();
  const date = isToday ? '' : `${time.toLocaleDateString('en-GB', {day: 'numeric', month: 'short'})} `;
  return date + time.toLocaleTimeString('en-GB');
}

// Returns a function that keeps one side of the @ in a node name, if that side alone identifies each of these nodes.
export function nameShortener(names) {
  const keep = [0, 1].find(side => new Set(names.map(name => name.split('@')[side])).size === names.length);
  const known = new Set(names);
  return name => (keep !== undefined && known.has(name) && name.split('@')[keep]) || name;
}

// A small chart of the latest values, with the newest at the right edge. Its scale is at least 4 KiB/s, so gossip alone looks flat.
export function sparkline(values, length) {
  const top = Math.max(...values, 4096);
  const points = values.map((value, i) => `${length - values.length + i},${(19 - 18 * value / top).toFixed(1)}`).join(' ');
  return svg('svg', {class: 'sparkline', viewBox: `0 0 ${length - 1} 20`, preserveAspectRatio: 'none', 'aria-hidden': true},
    svg('polygon', {points: `${length - values.length},20 ${points} ${length - 1},20`}),
    svg('polyline', {points}));
}
