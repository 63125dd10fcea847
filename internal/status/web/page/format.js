// Formats numbers and times for display.

const timeOfDay = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const dateAndTime = new Intl.DateTimeFormat("en-GB", {
  day: "numeric",
  month: "short",
  hour: "2-digit",
  minute: "2-digit",
});

// The browser's clock may be minutes off, so ages are measured against the server's.
let clockSkewMs = 0;

export function setServerTime(at) {
  clockSkewMs = Date.now() - new Date(at);
}

// serverNow returns the server's current time in Unix milliseconds.
export function serverNow() {
  return Date.now() - clockSkewMs;
}

export function formatCount(n) {
  return Math.round(n).toLocaleString("en");
}

export function formatBytes(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];

  let value = bytes;
  let unit = 0;
  while (value >= 1000 && unit < units.length - 1) {
    value /= 1024;
    unit++;
  }

  const decimals = unit > 0 && value < 10 ? 1 : 0;
  return `${value.toFixed(decimals)} ${units[unit]}`;
}

export function formatSeconds(seconds) {
  if (seconds < 0.00995) return `${Number((seconds * 1000).toFixed(1))} ms`;
  if (seconds < 0.995) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 9.95) return `${Number(seconds.toFixed(1))} s`;

  const whole = Math.round(seconds);
  if (whole < 60) return `${whole} s`;
  if (whole < 3600) return formatTwoUnits(whole / 60, "min", whole % 60, "s");
  if (whole < 86400) return formatTwoUnits(whole / 3600, "h", (whole % 3600) / 60, "min");
  return formatTwoUnits(whole / 86400, "d", (whole % 86400) / 3600, "h");
}

function formatTwoUnits(major, majorUnit, minor, minorUnit) {
  const text = `${Math.floor(major)} ${majorUnit}`;
  return minor < 1 ? text : `${text} ${Math.floor(minor)} ${minorUnit}`;
}

// formatAge omits the seconds after the first minute, because a ticking number is distracting.
export function formatAge(at) {
  const seconds = Math.max(1, Math.floor((serverNow() - new Date(at)) / 1000));
  return formatSeconds(seconds < 60 ? seconds : seconds - (seconds % 60));
}

export function formatTimeOfDay(at) {
  return timeOfDay.format(new Date(at));
}

// formatTime includes the date if the time of day alone could be ambiguous.
export function formatTime(at) {
  const ageHours = (serverNow() - new Date(at)) / 3600e3;
  return ageHours < 20 ? formatTimeOfDay(at) : dateAndTime.format(new Date(at));
}
