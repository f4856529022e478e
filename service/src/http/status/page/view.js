// Formats numbers, builds elements and draws charts. Text reaches the document only as text nodes.

/** Matches the characters that hide or reorder text. The commands and the log escape the same ones. */
const UNPRINTABLE = /(?![\ufe0e\ufe0f])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}]/gu;

/** The number of characters up to which a word is kept on one line. */
const WORD_LENGTH_MAX = 32;

/** Replaces control characters and invisible characters with escapes such as `\u{202e}`. */
export function printable(text) {
  return text.replace(UNPRINTABLE, character => `\\u{${character.codePointAt(0).toString(16)}}`);
}

/** Creates an HTML element. Each child is an element or a string. */
export function element(tag, className, ...children) {
  const node = Object.assign(document.createElement(tag), { className });
  node.append(...children);
  return node;
}

/**
 * Makes the children of `parent` equal to `children`. It changes the existing nodes where it can, so that a refresh does
 * not disturb the keyboard's focus, a selection or a click.
 */
export function update(parent, ...children) {
  const next = [...element('div', '', ...children).childNodes];
  [...parent.childNodes].slice(next.length).forEach(surplus => surplus.remove());
  next.forEach((node, at) => {
    const current = parent.childNodes[at];
    if (!current) {
      parent.append(node);
    } else if (current.isEqualNode(node)) {
      // Nothing has changed.
    } else if (current.cloneNode().isEqualNode(node.cloneNode())) {
      update(current, ...node.childNodes);
    } else {
      current.replaceWith(node);
    }
  });
}

/** Rounds to three significant digits, but keeps all digits before the decimal point. */
export function number(value) {
  const maximumFractionDigits = value >= 100 ? 0 : value >= 10 ? 1 : 2;
  return value.toLocaleString('en-US', { maximumFractionDigits });
}

export function count(value, singular, plural = `${singular}s`) {
  return `${number(value)} ${value === 1 ? singular : plural}`;
}

export function bytes(value) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB', 'EiB'];
  const exponent = Math.max(0, Math.floor(Math.log2(value) / 10));
  return `${number(exponent ? value / 1024 ** exponent : Math.round(value))} ${units[exponent]}`;
}

export function latency(seconds) {
  if (seconds >= 1) return `${number(seconds)} s`;
  return seconds >= 0.001 ? `${number(seconds * 1e3)} ms` : `${number(seconds * 1e6)} µs`;
}

/** Joins phrases into one line, which can break only between them. */
export function phrases(...parts) {
  return parts.filter(Boolean).map(part => part.replaceAll(' ', '\u00a0')).join('\u00a0· ');
}

/**
 * Returns `text` as children of an element. A line can break at a space or between the parts of a path. A name such as
 * `kube-apiserver` or `grpc-go/1.72.1` stays whole, unless it may be longer than a line on a phone.
 */
export function words(text) {
  const pieces = text.split(/(\s)|(?<=\/)(?![/\d])/).filter(Boolean);
  const word = piece => element('span', piece.length > WORD_LENGTH_MAX ? 'long-word' : 'word', piece);
  return pieces.map(piece => /\s/.test(piece) ? piece : word(piece));
}

/** Formats a span of milliseconds in its largest sensible unit. */
export function duration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 2 * 3600) return `${Math.round(seconds / 60)} min`;
  return seconds < 2 * 86400 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

function shape(tag, attributes, text = '') {
  const node = document.createElementNS('http://www.w3.org/2000/svg', tag);
  Object.entries(attributes).forEach(([name, value]) => node.setAttribute(name, value));
  node.textContent = text;
  return node;
}

/** Returns a round number that is at least `value` and whose half is also round. */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 3, 4, 6, 8, 10].find(factor => factor * power >= value) * power;
}

/**
 * Draws the legend and the chart of `card`. Each of `series` has a `label`, a `style` and `points`. A point is a
 * pair of an age in milliseconds and a value, and a value of `null` leaves a gap. The vertical axis ends at
 * `floor` or above, and the horizontal one covers `spanMs`.
 */
export function drawChart(card, series, { format, floor, spanMs }) {
  update(card.querySelector('.legend'), ...series.map(({ label, style, points }) => {
    const latest = points.at(-1)?.[1] ?? null;
    return element('span', `dot ${style}`, label, element('b', '', latest === null ? '–' : format(latest)));
  }));

  const svg = card.querySelector('svg');
  const [left, right, top, bottom] = [52, svg.clientWidth - 2, 8, svg.clientHeight - 20];
  const limit = roundUp(Math.max(floor, ...series.flatMap(({ points }) => points.map(([, value]) => value))));
  const x = ageMs => (right - (right - left) * ageMs / spanMs).toFixed(1);
  const y = value => (bottom - (bottom - top) * value / limit).toFixed(1);
  const shapes = [0, limit / 2, limit].flatMap(value => [
    shape('line', { x1: left, x2: right, y1: y(value), y2: y(value) }),
    shape('text', { x: left - 8, y: y(value), dy: 4, 'text-anchor': 'end' }, value ? format(value) : '0'),
  ]);
  shapes.push(shape('text', { x: left, y: bottom + 16 }, `${duration(spanMs)} ago`));
  shapes.push(shape('text', { x: right, y: bottom + 16, 'text-anchor': 'end' }, 'now'));
  for (const { style, points } of series) {
    const runs = [[]];
    points.forEach(point => point[1] === null ? runs.push([]) : runs.at(-1).push(point));
    for (const run of runs.filter(run => run.length > 0)) {
      const curve = `M${run.map(([ageMs, value]) => `${x(ageMs)},${y(value)}`).join('L')}`;
      shapes.push(shape('path', { class: `area ${style}`, d: `${curve}V${bottom}H${x(run[0][0])}Z` }));
      shapes.push(run.length > 1
        ? shape('path', { class: `curve ${style}`, d: curve })
        : shape('circle', { class: style, cx: x(run[0][0]), cy: y(run[0][1]), r: 2 }));
    }
  }
  svg.replaceChildren(...shapes);
}
