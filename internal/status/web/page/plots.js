// Plots up to 15 minutes of history with uPlot. All times in this file are Unix seconds.

import { byId, fillList, setText } from "./dom.js";
import { formatBytes, formatCount, formatSeconds, formatTimeOfDay, serverNow } from "./format.js";

const minWindowSeconds = 10;
const maxWindowSeconds = 15 * 60;

// The history is stored by column, as uPlot expects it.
const samples = { time: [], events_per_second: [], delay_p50_seconds: [], delay_p99_seconds: [], retained_bytes: [] };

let status;
let emptyText = "";
let hoveredIndex = null;
let redrawFunctions = [];

// The latency axis is logarithmic, with ticks at round durations.
const latencyTicks = [0.0001, 0.001, 0.01, 0.1, 1, 10, 60, 600, 3600, 36000];

const rangeFromZero = (minimumTop) => (plot, min, max) => [0, Math.max(minimumTop, max * 1.15)];

// The keys are the IDs of the <figure> elements.
const figures = {
  rate: {
    columns: ["events_per_second"],
    caption: ([rate]) => [{ value: formatCount(rate), unit: "/s" }],
    formatTick: formatCount,
    scale: { range: rangeFromZero(10) },
  },
  delay: {
    columns: ["delay_p50_seconds", "delay_p99_seconds"],
    caption: ([p50, p99]) => {
      if (p50 == null) return [{ value: formatSeconds(p99), unit: "oldest event" }];

      return [
        { value: formatSeconds(p50), unit: "p50" },
        { value: formatSeconds(p99), unit: "p99" },
      ];
    },
    // The units are the legend of the two lines, which remain visible while no events are published.
    idleCaption: [
      { value: "–", unit: "p50" },
      { value: "–", unit: "p99" },
    ],
    formatTick: formatSeconds,
    scale: {
      distr: 3, // Logarithmic.
      range: (plot, min, max) => [
        latencyTicks.findLast((tick) => tick <= (min ?? 0.01)) ?? latencyTicks[0],
        latencyTicks.find((tick) => tick >= Math.max(1, max)) ?? max,
      ],
    },
    splits: (plot, axis, min, max) => {
      const step = max / min < 1000 ? 1 : 2;
      return latencyTicks.filter((tick, i) => i % step === 0).filter((tick) => tick >= min && tick <= max);
    },
  },
  wal: {
    columns: ["retained_bytes"],
    caption: ([bytes]) => [{ value: formatBytes(bytes), unit: describeWALLimit(status.slot) }],
    formatTick: (bytes) => formatBytes(bytes).replace(".0", ""),
    scale: { range: rangeFromZero(4 << 20) },
    splits: (plot, axis, min, max) => {
      const half = 2 ** Math.floor(Math.log2(max / 2));
      return [0, half, 2 * half].filter((bytes) => bytes <= max);
    },
  },
};

// createPlots must not be called before uPlot has loaded.
export function createPlots() {
  redrawFunctions = Object.keys(figures).map(createPlot);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", redraw);
}

// updatePlots adds the samples of a status document. A plot without data shows textIfEmpty.
export function updatePlots(newStatus, textIfEmpty) {
  status = newStatus;
  emptyText = textIfEmpty;

  appendSamples(status.history);
  renderCaptions();
  redraw();
}

export function lastSampleTime() {
  return samples.time.at(-1) ?? 0;
}

function windowEnd() {
  return serverNow() / 1000;
}

// windowStart fits the time axis to the history, which is short after the process has started.
function windowStart() {
  return Math.min(samples.time[0] ?? Infinity, windowEnd() - minWindowSeconds);
}

function describeWindow() {
  const seconds = Math.round(windowEnd() - windowStart());
  return seconds < 120 ? `Last ${seconds} seconds` : `Last ${Math.round(seconds / 60)} minutes`;
}

function redraw() {
  for (const redrawPlot of redrawFunctions) redrawPlot();
}

function appendSamples(history) {
  for (const [name, column] of Object.entries(samples)) {
    column.push(...history.map((sample) => sample[name]));
  }

  const expired = samples.time.findLastIndex((time) => time < windowEnd() - maxWindowSeconds) + 1;
  for (const column of Object.values(samples)) {
    column.splice(0, expired);
  }
}

function describeWALLimit({ retained_bytes, safe_wal_size }) {
  return safe_wal_size ? `of ${formatBytes(retained_bytes + safe_wal_size)} allowed` : "";
}

function renderCaptions() {
  setText(byId("plots-window"), describeWindow());

  if (hoveredIndex == null) {
    setText(byId("plots-at"), outages().length ? "hatched: nothing delivered" : "");
  } else {
    setText(byId("plots-at"), "at " + formatTimeOfDay(samples.time[hoveredIndex] * 1000));
  }

  for (const [id, { columns, caption, idleCaption = [{ value: "–" }] }] of Object.entries(figures)) {
    const values = columns.map(captionValue);
    const isKnown = values.some((value) => value != null);
    fillList(byId(id).querySelector("b"), "number-row", isKnown ? caption(values) : idleCaption);

    const isEmpty = columns.every((name) => samples[name].every((value) => value == null));
    byId(id).querySelector(".plot").dataset.none = isEmpty ? emptyText : "";
  }
}

// captionValue returns the value under the pointer, or else the most recent one.
function captionValue(name) {
  if (hoveredIndex != null) return samples[name][hoveredIndex];
  return name in status ? status[name] : samples[name].at(-1);
}

// outages returns the visible periods without delivery.
function outages() {
  // The changes are ordered newest first.
  const periods = status.changes.map(({ at, level }, i, changes) => ({
    level,
    start: new Date(at) / 1000,
    end: i === 0 ? windowEnd() : new Date(changes[i - 1].at) / 1000,
  }));

  return periods.filter(({ level, end }) => level === "critical" && end > windowStart());
}

function themeColor(name) {
  return getComputedStyle(document.body).getPropertyValue(name);
}

function hatchOutages(plot) {
  const { left, top, width, height } = plot.bbox;

  const area = new Path2D();
  for (const { start, end } of outages()) {
    const from = Math.max(left, plot.valToPos(start, "x", true));
    area.rect(from, top, plot.valToPos(end, "x", true) - from, height);
  }

  const diagonals = new Path2D();
  for (let x = left - height; x < left + width; x += 6 * devicePixelRatio) {
    diagonals.moveTo(x, top + height);
    diagonals.lineTo(x + height, top);
  }

  const { ctx } = plot;
  ctx.save();
  ctx.clip(area);
  ctx.setLineDash([]);
  ctx.strokeStyle = themeColor("--critical");
  ctx.globalAlpha = 0.3;
  ctx.lineWidth = devicePixelRatio;
  ctx.stroke(diagonals);
  ctx.restore();
}

function trackCursor(plot) {
  hoveredIndex = plot.cursor.left >= 0 ? plot.cursor.idx : null;
  renderCaptions();
}

function formatTimeTick(plot, time, stepSeconds) {
  const pixelsToEdge = plot.valToPos(plot.scales.x.max, "x") - plot.valToPos(time, "x");
  const wouldBeClipped = pixelsToEdge < 20;
  if (wouldBeClipped) return "";

  const text = formatTimeOfDay(time * 1000);
  return stepSeconds < 60 ? text : text.slice(0, "HH:MM".length);
}

function axes({ formatTick, splits }) {
  const common = { stroke: () => themeColor("--muted"), font: "11px system-ui, sans-serif", ticks: { show: false } };

  const timeAxis = {
    ...common,
    size: 22,
    gap: 7,
    space: 60,
    incrs: [5, 10, 15, 30, 60, 120, 300, 600],
    values: (plot, times, axis, space, step) => times.map((time) => formatTimeTick(plot, time, step)),
    grid: { show: false },
  };

  const valueAxis = {
    ...common,
    size: 52,
    gap: 6,
    space: 30,
    values: (plot, values) => values.map(formatTick),
    filter: (plot, values) => values,
    grid: { stroke: () => themeColor("--line"), width: 1 },
  };
  if (splits) valueAxis.splits = splits;

  return [timeAxis, valueAxis];
}

// createPlot draws a figure and returns a function that redraws it.
function createPlot(id) {
  const figure = figures[id];
  const container = byId(id).querySelector(".plot");
  const size = () => ({ width: container.clientWidth, height: container.clientHeight });
  const data = () => [samples.time, ...figure.columns.map((name) => samples[name])];

  const lines = figure.columns.map((name, i) => ({
    stroke: () => themeColor("--series"),
    fill: () => (figure.columns.length === 1 ? themeColor("--fill") : "transparent"),
    width: 1.5,
    dash: i === 0 ? [] : [3, 3],
    points: { show: false },
  }));

  const options = {
    ...size(),
    padding: [6, 8, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, sync: { key: "plots" }, points: { size: 6 } },
    scales: { x: { range: () => [windowStart(), windowEnd()] }, y: figure.scale },
    axes: axes(figure),
    series: [{}, ...lines],
    hooks: { drawClear: [hatchOutages], setCursor: [trackCursor] },
  };

  const plot = new uPlot(options, data(), container);
  new ResizeObserver(() => plot.setSize(size())).observe(container);

  return () => plot.setData(data());
}
