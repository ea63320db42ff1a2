// SPDX-License-Identifier: Apache-2.0
//
// Draws the members around this node: neighbours on the inner ring, all others on the outer ring.

import {formatCount, formatRtt, formatSilence, setAttributes, setText, sortByName, svg} from './text.js';

const MOVE_MS = 600;
// A link with fewer bytes per second carries only gossip, and is not animated.
const BUSY_RATE = 4096;
// The room in pixels that a member needs on the outer ring, for a level and for a radial label.
const LEVEL_LABEL_ROOM = 78;
const RADIAL_LABEL_ROOM = 12;
const CHARACTER_WIDTH = 7;

const root = document.getElementById('graph');
const rings = [svg('ellipse', {class: 'ring'}), svg('ellipse', {class: 'ring'})];
const [edgeLayer, rttLayer, nodeLayer] = [svg('g'), svg('g'), svg('g')];
const caption = svg('text', {class: 'caption'});
root.append(...rings, edgeLayer, rttLayer, nodeLayer, caption);

const reducedMotion = matchMedia('(prefers-reduced-motion: reduce)');
const figures = new Map();
let latest = null;
let animation = 0;

new ResizeObserver(() => latest && drawGraph(...latest)).observe(root);

export function drawGraph(frame, rates, shorten) {
  latest = [frame, rates, shorten];
  updateFigures(frame);
  const others = sortByName([...figures.values()].filter(figure => figure.name !== frame.node));
  const layout = chooseLayout(others, shorten);
  setAttributes(root, {viewBox: `${-layout.width / 2} ${-layout.height / 2} ${layout.width} ${layout.height}`});
  setAttributes(rings[0], {rx: layout.rx * layout.inner, ry: layout.ry * layout.inner});
  setAttributes(rings[1], {rx: layout.rx, ry: layout.ry});
  placeOnRings(others, layout);
  for (const figure of figures.values()) {
    drawNode(figure, figure.name === frame.node, layout, shorten);
    drawEdge(figure, rates.get(figure.name), layout);
  }
  const hidden = frame.members.total - frame.members.rows.length;
  setText(caption, hidden > 0 ? `and ${formatCount(hidden)} more members` : others.length ? '' : 'This node knows no other member.');
  setAttributes(caption, {y: layout.height / 2 - 6});
  moveFigures();
}

// An unreachable member stays for as long as the node lists it.
function updateFigures(frame) {
  const members = new Map(frame.members.rows.map(member => [member.name, member]));
  for (const member of members.values()) {
    if (!figures.has(member.name)) figures.set(member.name, createFigure(member.name));
    figures.get(member.name).member = member.status === 'up' ? member : {...member, neighbour: false, channel: false};
  }
  for (const figure of figures.values()) {
    if (members.has(figure.name)) continue;
    for (const element of [figure.node, figure.edge, figure.rtt]) element.remove();
    figures.delete(figure.name);
  }
  // Behind a load balancer, the next response can come from another node.
  figures.get(frame.node).target = {x: 0, y: 0};
}

function createFigure(name) {
  const node = svg('g', {'data-node': name},
    svg('title'), svg('rect', {class: 'halo'}), svg('rect', {class: 'disc'}), svg('path', {class: 'cross'}), svg('text'));
  const edge = svg('g', {}, ...['channel', 'link', 'flow'].map(kind => svg('line', {class: kind})));
  const rtt = svg('g', {class: 'rtt'}, svg('rect', {x: -26, y: -9, width: 52, height: 18, rx: 9}), svg('text'));
  nodeLayer.append(node);
  edgeLayer.append(edge);
  rttLayer.append(rtt);
  return {name, node, edge, rtt, position: null, target: {x: 0, y: 0}, angle: Math.PI / 2};
}

function chooseLayout(others, shorten) {
  const {width, height} = root.getBoundingClientRect();
  const narrow = width < 520;
  const maxLetters = narrow ? 10 : 18;
  const labelWidth = CHARACTER_WIDTH * Math.min(maxLetters, Math.max(0, ...others.map(figure => shorten(figure.name).length)));
  const common = {width, height, narrow, maxLetters};
  const ellipse = (marginX, marginY) => {
    const ry = Math.max(40, height / 2 - marginY);
    const rx = Math.max(40, Math.min(width / 2 - marginX, 1.7 * ry));
    return {rx, ry, room: Math.PI * (rx + ry) / Math.max(others.length, 1)};
  };
  const level = ellipse(Math.max(24, labelWidth / 2 + 8), 46);
  if (level.room >= Math.max(LEVEL_LABEL_ROOM, labelWidth + 12)) {
    return {...common, ...level, labels: 'level', inner: narrow ? 0.7 : 0.62, radius: narrow ? 9 : 12};
  }
  const radial = ellipse(labelWidth + 18, labelWidth + 18);
  if (radial.room >= RADIAL_LABEL_ROOM && !narrow) {
    return {...common, ...radial, labels: 'radial', inner: 0.62, radius: Math.min(7, radial.room / 3)};
  }
  const plain = ellipse(12, 28);
  return {...common, ...plain, labels: 'none', inner: 0.62, radius: Math.min(7, plain.room / 3)};
}

// Each member has its own angle, and those of the neighbours are evenly spaced.
function placeOnRings(others, layout) {
  const neighbours = others.filter(figure => figure.member.neighbour);
  const rest = others.filter(figure => !figure.member.neighbour);
  const slots = new Map(neighbours.map((figure, i) => [Math.floor(i * others.length / neighbours.length), figure]));
  others.forEach((_, slot) => {
    const figure = slots.get(slot) ?? rest.shift();
    const ring = figure.member.neighbour ? layout.inner : 1;
    figure.angle = 2 * Math.PI * slot / others.length - 0.4 * Math.PI;
    figure.target = {x: ring * layout.rx * Math.cos(figure.angle), y: ring * layout.ry * Math.sin(figure.angle)};
  });
}

function drawNode(figure, isOwn, layout, shorten) {
  const {member, node} = figure;
  const [title, halo, disc, cross, label] = node.children;
  const kind = isOwn ? 'own' : member.status !== 'up' ? 'unreachable' : member.neighbour ? 'neighbour' : 'member';
  const size = {own: 16, neighbour: layout.narrow ? 11 : 14, unreachable: Math.max(layout.radius, 7), member: layout.radius}[kind];
  const style = isOwn ? (layout.narrow ? 'none' : 'inside') : member.neighbour ? 'level' : layout.labels;
  const name = shorten(figure.name);
  const fitted = name.length > layout.maxLetters ? `${name.slice(0, layout.maxLetters - 6)}…${name.slice(-5)}` : name;
  const halfWidth = style === 'inside' ? 13 + 4 * fitted.length : size;
  const box = margin => ({x: -halfWidth - margin, y: -size - margin, width: 2 * (halfWidth + margin), height: 2 * (size + margin), rx: size + margin});
  const arm = size * 0.36;
  setAttributes(node, {class: `node ${kind}`});
  setAttributes(disc, box(0));
  setAttributes(halo, box(6));
  setAttributes(cross, {d: `M${-arm} ${-arm}L${arm} ${arm}M${-arm} ${arm}L${arm} ${-arm}`});
  setText(title, describe(member));
  setText(label, style === 'none' ? '' : fitted);
  placeLabel(label, style, figure.angle, size, layout);
}

function describe({name, status, rtt_us: rtt, silent_us: silence}) {
  if (silence !== null) return `${name}, ${formatSilence(silence)}`;
  if (status !== 'up') return `${name}, unreachable`;
  return rtt === null ? name : `${name}, round trip ${formatRtt(rtt)}`;
}

function placeLabel(label, style, angle, size, layout) {
  if (style === 'radial') {
    const degrees = Math.atan2(layout.rx * Math.sin(angle), layout.ry * Math.cos(angle)) * 180 / Math.PI;
    const left = Math.abs(degrees) > 90;
    const transform = `rotate(${left ? degrees + 180 : degrees}) translate(${left ? -size - 7 : size + 7})`;
    setAttributes(label, {class: 'radial', 'text-anchor': left ? 'end' : 'start', transform});
  } else {
    const offset = style === 'inside' ? 0 : Math.sin(angle) > -0.1 ? size + 16 : -size - 16;
    setAttributes(label, {class: '', 'text-anchor': 'middle', transform: `translate(0 ${offset})`});
  }
}

function drawEdge(figure, rate, layout) {
  const {neighbour, channel, channel_state: state, path, status, rtt_us: rtt, silent_us: silence} = figure.member;
  const silent = silence !== null || status !== 'up';
  const bytes = rate ? rate.sent + rate.received : 0;
  const classes = {edge: true, neighbour, silent, open: channel && !silent, linked: rtt !== null, tunnelled: path === 'relay' || path === 'tcp',
    asleep: state === 'asleep' || state === 'waking', busy: bytes > BUSY_RATE && !silent, inbound: rate?.received > rate?.sent};
  setAttributes(figure.edge, {class: Object.keys(classes).filter(name => classes[name]).join(' ')});
  const hasRoom = neighbour || (layout.labels === 'level' && (channel || !layout.narrow));
  setAttributes(figure.rtt, {class: silent ? 'rtt silent' : 'rtt', visibility: rtt !== null && hasRoom ? 'visible' : 'hidden'});
  setText(figure.rtt.lastChild, rtt === null ? '' : silent ? 'silent' : formatRtt(rtt));
}

function moveFigures() {
  cancelAnimationFrame(animation);
  const moves = [...figures.values()]
    .filter(({position, target}) => position?.x !== target.x || position?.y !== target.y)
    .map(figure => ({figure, from: figure.position ?? figure.target}));
  const start = performance.now();
  const step = () => {
    const progress = reducedMotion.matches ? 1 : Math.min(1, (performance.now() - start) / MOVE_MS);
    const left = (1 - progress) ** 3;
    for (const {figure, from} of moves) {
      const {x, y} = figure.target;
      setPosition(figure, x + (from.x - x) * left, y + (from.y - y) * left);
    }
    if (progress < 1 && moves.length) animation = requestAnimationFrame(step);
  };
  step();
}

function setPosition(figure, x, y) {
  figure.position = {x, y};
  const share = figure.member.neighbour ? 0.6 : 0.76;
  setAttributes(figure.node, {transform: `translate(${x} ${y})`});
  setAttributes(figure.rtt, {transform: `translate(${x * share} ${y * share})`});
  for (const line of figure.edge.children) setAttributes(line, {x2: x, y2: y});
}
