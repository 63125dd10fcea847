// Polls /status and renders the response into index.html. The health summary comes from the server,
// unless the server itself is unreachable.

import { byId, fill, fillList, setText } from "./dom.js";
import {
  formatAge,
  formatBytes,
  formatCount,
  formatSeconds,
  formatTime,
  formatTimeOfDay,
  setServerTime,
} from "./format.js";
import { createPlots, lastSampleTime, updatePlots } from "./plots.js";

const pollIntervalMs = 2000;
const requestTimeoutMs = 5000;
const maxStateChanges = 8;

const faviconShapes = {
  ok: "<circle cx='8' cy='8' r='7' fill='%231a7a4a'/>",
  warning: "<path d='M8 1 16 15H0Z' fill='%23d98a00'/>",
  critical: "<path d='M1 1h14v14H1Z' fill='%23d93030'/>",
  neutral: "<circle cx='8' cy='8' r='4' fill='%23808080'/>",
};

const unnamedLossReason = "The slot was interrupted, and rows are deleted by something other than prune.";

// This is the most recent status document. The first one is embedded in the page.
let status = JSON.parse(byId("initial-status").textContent);

let peakBacklog = 0;
let previousVerdictCode = null;

const isStandby = () => status.leader && !status.process.leads;

function render() {
  setServerTime(status.at);
  setText(byId("clock"), "as of " + formatTimeOfDay(status.at));

  renderVerdict(status.verdict);
  renderPipeline(status.pipeline);
  updatePlots(status, isStandby() ? "Only the leader measures this" : "No events in this period");
  renderDamage(status.damage ?? []);
  renderQueued(status.queued_events ?? 0);
  renderFailover(status.last_failover);
  renderDeadLetters(status);
  renderEvents(status.events);
  renderForwarders(status);
  renderConsumers(status.consumers ?? []);
  fillList(byId("changes"), "change-row", status.changes.slice(0, maxStateChanges));
  renderDetails();

  document.body.classList.add("filled");
}

// Returns the command line that applies a command to this outbox.
function command(words) {
  return `outbox-cdc ${words} ${status.definition?.selector ?? ""}`.trimEnd();
}

function renderUnreachable() {
  renderVerdict({
    code: "forwarder-unreachable",
    level: "critical",
    since: status.at,
    headline: `outbox-cdc on ${status.process.host} is unreachable.`,
    detail: "The data below is stale. The process may have exited, and a standby forwarder may have taken over.",
    next: { text: "Query PostgreSQL and NATS directly:", command: command("status") },
  });

  const [postgres, forwarder, stream] = status.pipeline;
  renderPipeline([
    { ...postgres, level: "neutral", note: "Unknown." },
    { ...forwarder, level: "critical", note: "No response." },
    { ...stream, level: "neutral", note: "Unknown." },
  ]);
}

function renderVerdict(verdict) {
  const { code, level, headline, since, detail, next } = verdict;

  const sinceText = since ? `Since ${formatTime(since)}, ${formatAge(since)}` : "";
  fill(byId("verdict"), { ...verdict, ...next, since: sinceText });
  byId("next").hidden = !next;
  document.title = `${headline} outbox-cdc`;
  renderCatchUp(code === "catching-up" ? status.waiting_events : 0);

  // If only a number has changed, keep the layout steady and screen readers quiet.
  const heading = byId("verdict").querySelector("h1");
  if (code === previousVerdictCode) {
    heading.style.minHeight = heading.offsetHeight + "px";
    return;
  }

  heading.style.minHeight = "";
  byId("favicon").href =
    `data:image/svg+xml,<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 16 16'>${faviconShapes[level]}</svg>`;

  if (previousVerdictCode) setText(byId("announce"), `${headline} ${detail}`);
  previousVerdictCode = code;
}

// renderCatchUp shows progress relative to the largest backlog seen while catching up.
function renderCatchUp(backlog) {
  const progress = byId("catch-up");
  progress.hidden = !backlog;

  if (!backlog) {
    peakBacklog = 0;
    return;
  }

  peakBacklog = Math.max(peakBacklog, backlog);
  progress.value = 1 - backlog / peakBacklog;
}

function renderPipeline(stages) {
  stages.forEach((stage, i) => fill(byId("pipeline").children[i], stage));
}

function renderDamage(damage) {
  byId("damage").hidden = !damage.length;
  fillList(byId("damage-list"), "damage-row", damage.map(describeDamage));
}

function describeDamage({ id, kind, cause, reason, events, event_ids: ids, unnamed, since }) {
  const row = { level: "critical", id: `ID ${id}`, since, reason: `${reason[0].toUpperCase()}${reason.slice(1)}.` };

  // The count of a former stream includes the events whose rows are gone.
  if (cause === "former-stream") {
    return { ...row, title: events > 0 ? `Up to ${countEvents(events)} missing` : "The stream was recreated" };
  }

  // A loss without IDs counts as one event.
  const named = unnamed ? events - 1 : events;
  if (named === 0) {
    return { ...row, title: "Events may be lost", reason: unnamedLossReason };
  }

  const notes = [];
  if (ids.length === 0) {
    notes.push("The event IDs are unknown.");
  } else if (named > ids.length) {
    notes.push(`${formatCount(named - ids.length)} more are not shown; see ${command("status --json")}.`);
  }
  if (unnamed) {
    notes.push("Further events may be lost.", unnamedLossReason);
  }

  return {
    ...row,
    title: `${countEvents(named)} ${kind}`,
    ids: ids.join("\n"),
    more: notes.join(" "),
  };
}

function countEvents(count) {
  return `${formatCount(count)} ${count === 1 ? "event" : "events"}`;
}

function renderQueued(count) {
  byId("queued").hidden = !count;
  setText(byId("queued-count"), formatCount(count));
}

function renderFailover(failover) {
  byId("failover").hidden = !failover;
  if (!failover) return;

  const text = failover.text[0].toUpperCase() + failover.text.slice(1) + ".";
  fill(byId("failover"), { when: `${formatTime(failover.at)}, ${formatAge(failover.at)} ago`, text });
}

function describeHeld(count) {
  return `${formatCount(count)} later ${count === 1 ? "event" : "events"}`;
}

function renderDeadLetters({ dead_letters: count, held_events: held, oldest_dead_letters: deadLetters }) {
  let countText = "unknown";
  if (count === 0) countText = "none";
  if (count > 0) countText = formatCount(count);
  if (held > 0) countText += `, with ${describeHeld(held)} held`;
  setText(byId("dead-letters-count"), countText);

  const rows = deadLetters.map((deadLetter) => ({
    ...deadLetter,
    aggregate: [deadLetter.aggregate_type, deadLetter.aggregate_id].filter(Boolean).join("/"),
    held: deadLetter.held > 0 ? `It holds back ${describeHeld(deadLetter.held)} of its aggregate.` : "",
    fix: `To fix it, ${deadLetter.fix}. Then run:`,
    command: command(`dead-letter retry --number ${deadLetter.id}`),
  }));
  fillList(byId("dead-letters-list"), "dead-letter-row", rows);
}

function renderEvents(events) {
  const emptyText = isStandby() ? "Only the leader lists events." : "None since this process started.";
  setText(byId("events-none"), events.length ? "" : emptyText);

  const isPaused = byId("events").matches(":hover, :focus-within");
  setText(byId("events-paused"), isPaused ? "paused while you read" : "");
  if (isPaused) return;

  const rows = events.map((event) => ({
    ...event,
    size: formatBytes(event.bytes),
    delay: formatSeconds(event.delay_seconds),
  }));
  fillList(byId("events-list"), "event-row", rows);
  byId("events-list").querySelectorAll("span").forEach(allowBreaksAtDots);
}

// allowBreaksAtDots lets a subject wrap between its tokens on a narrow screen.
function allowBreaksAtDots(node) {
  if (node.childElementCount) return;

  const tokens = node.textContent.split(/(?<=\.)/);
  node.replaceChildren(...tokens.flatMap((token) => [token, document.createElement("wbr")]));
}

function renderForwarders({ leader, standbys, process }) {
  const rows = standbys.map((host) => ({ host, role: leader ? "standby" : "waiting", level: "neutral" }));
  if (leader) {
    rows.unshift({ host: leader, role: "leader", level: "ok" });
  }
  if (leader && !standbys.length) {
    rows.push({ host: "No standby", role: "no automatic failover", level: "warning" });
  }

  let ownRow;
  if (process.leads) {
    ownRow = rows[0];
  } else if (process.ready) {
    ownRow = rows.findLast((row) => row.host === process.host);
  }

  if (!ownRow) {
    ownRow = { host: process.host, role: "waiting", level: "neutral" };
    rows.push(ownRow);
  }
  ownRow.role += ", serves this page";

  fillList(byId("hosts"), "host-row", rows);
}

function renderConsumers(consumers) {
  byId("consumers").hidden = !consumers.length;

  const rows = consumers.map(({ name, backlog }) => ({
    name,
    backlog: `${formatCount(backlog)} ${backlog === 1 ? "message" : "messages"}`,
  }));
  fillList(byId("consumers-list"), "consumer-row", rows);
}

function renderDetails() {
  for (const section of ["slot", "publication", "stream", "process"]) {
    const rows = Object.entries(status[section]).map(([key, value]) => ({
      key: key.replaceAll("_", " "),
      value: formatDetail(key, value),
    }));

    fillList(byId("details-" + section), "detail-row", rows);
  }
}

function formatDetail(key, value) {
  if (typeof value === "boolean") return value ? "yes" : "no";
  if (typeof value === "number") return /bytes|size/.test(key) ? formatBytes(value) : formatCount(value);
  if (key.endsWith("_at")) return formatTime(value);

  const text = Array.isArray(value) ? value.join(", ") : value;
  return text || "none";
}

async function poll() {
  try {
    const response = await fetch("status?after=" + lastSampleTime(), { signal: AbortSignal.timeout(requestTimeoutMs) });
    status = await response.json();
    render();
  } catch {
    renderUnreachable();
  }

  setTimeout(poll, pollIntervalMs);
}

async function copyCommand(button) {
  const command = button.previousElementSibling;
  getSelection().selectAllChildren(command);

  try {
    await navigator.clipboard.writeText(command.textContent);
  } catch {
    // The Clipboard API is unavailable over plain HTTP, except on localhost.
    document.execCommand("copy");
  }

  button.textContent = "Copied";
  setTimeout(() => setText(button, "Copy"), 1500);

  // Replacing the node makes screen readers announce it even if the text is unchanged.
  byId("announce").replaceChildren("Copied");
}

document.addEventListener("click", ({ target }) => {
  if (target.matches(".command button")) copyCommand(target);
});
addEventListener("load", createPlots);

setText(byId("zone"), "Time zone: " + Intl.DateTimeFormat().resolvedOptions().timeZone);
render();
setTimeout(poll, pollIntervalMs);
