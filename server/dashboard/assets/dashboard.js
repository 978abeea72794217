// The behaviour of the pages: times, the notice about a lost connection, charts and logs.
// Text from the cluster only enters a page through textContent.
"use strict";

const $ = (selector, parent = document) => parent.querySelector(selector);

function element(tag, ...children) {
  const created = document.createElement(tag);
  created.append(...children);
  return created;
}

// Logging in

function useLink(form) {
  if (location.hash.length < 2) return;
  form.elements.code.value = location.hash.slice(1);
  history.replaceState(null, "", "/login");
  form.submit();
}

// Times

function distance(date) {
  const seconds = (Date.now() - date) / 1000, size = Math.abs(seconds);
  if (size < 5) return "just now";
  const [unit, length] = [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]].find(([, length]) => size >= (length > 60 ? 2 : 1) * length);
  const text = `${Math.floor(size / length)} ${unit}`;
  return seconds > 0 ? `${text} ago` : `in ${text}`;
}

function showTimes() {
  for (const time of document.querySelectorAll("time[datetime]")) {
    const date = new Date(time.dateTime), text = distance(date);
    if (time.textContent !== text) [time.textContent, time.title] = [text, date.toLocaleString()];
  }
}

// The server sends an event at least every two seconds.

function watchConnection(live) {
  const notice = $("#disconnected");
  let heard = Date.now(), shown = heard;
  live.addEventListener("htmx:sse:after:message", () => ([heard, notice.hidden] = [Date.now(), true]));
  live.addEventListener("htmx:sse:error", (event) => event.detail.status === 401 && location.assign("/login"));
  // If the first request fails, htmx does not repeat it, and its error must not replace the page.
  live.addEventListener("htmx:before:swap", (event) => event.target === live && event.detail.ctx.response?.status >= 400 && event.preventDefault());
  document.addEventListener("visibilitychange", () => (shown = Date.now()));
  setInterval(async () => {
    if (document.hidden || Date.now() - Math.max(heard, shown) < 5000) return;
    [$("time", notice).dateTime, notice.hidden] = [new Date(heard).toISOString(), false];
    // A connection can also end without a word. Start again as soon as a new one works.
    if (Date.now() - heard < 10000 || Math.round(Date.now() / 1000) % 4) return;
    const response = await fetch(location.pathname, { method: "HEAD", signal: AbortSignal.timeout(3000) }).catch(() => null);
    if ((response?.ok || response?.status === 401) && !notice.hidden) location.reload();
  }, 1000);
  new MutationObserver(showTimes).observe(live, { childList: true, subtree: true });
}

// Charts

const round = (value) => String(Number(value.toPrecision(value >= 100 ? 4 : 2)));
const percent = (value) => `${round(Math.round(value * 1000) / 10)} %`;
const milliseconds = (value) => (value < 1 ? `${round(value * 1000)} ms` : `${round(value)} s`);
const perSecond = (value) => `${round(value)}/s`;

function bytes(value) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, value)) / 10)), scaled = value / 1024 ** power;
  return `${scaled >= 10 || power === 0 ? Math.round(scaled) : round(scaled)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

const rate = (value) => `${bytes(value)}/s`;

// Each chart has a title, a format, the lowest top of its axis, and a function for each of its lines.
const CPU = ["CPU", percent, 0.05, (point) => point[0]];
const MEMORY = ["Memory", bytes, 1 << 20, (point) => point[1]];
const NETWORK = ["In, out", rate, 1024, (point) => point[3], (point) => point[4]];
const RESTARTS = ["Restarts", (value) => String(Math.round(value)), 2, (point, step) => point[5] * step];
const CHARTS = {
  node: [CPU, MEMORY, ["Disk", bytes, 1 << 20, (point) => point[2]], NETWORK, RESTARTS],
  service: [CPU, MEMORY, ["Disk I/O", rate, 1024, (point) => point[2]], NETWORK, RESTARTS],
  route: [
    ["Requests", perSecond, 1, (point) => point[0]],
    ["Errors (5xx)", perSecond, 1, (point) => point[1]],
    ["Average latency", milliseconds, 0.01, (point) => (point[0] > 0 ? point[2] / point[0] : null)],
  ],
};

function createChart(parent, [title, format, top, ...lines]) {
  const colour = (name) => () => getComputedStyle(parent).getPropertyValue(name).trim();
  const value = element("span"), figure = element("figure", element("figcaption", element("span", title), value));
  figure.className = "card";
  parent.append(figure);
  const axis = { stroke: colour("--muted"), font: "10px Inter, system-ui, sans-serif", ticks: { show: false }, gap: 4 };
  const clock = (plot, times) => {
    const isLong = plot.scales.x.max - plot.scales.x.min > 2 * 86400;
    const style = isLong ? { month: "short", day: "numeric" } : { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
    return times.map((time) => new Date(time * 1000).toLocaleString(undefined, style));
  };
  const describe = ({ cursor, data }) => {
    const index = cursor.idx ?? data[1].findLastIndex((it) => it !== null);
    value.textContent = data[1][index] == null ? "–" : data.slice(1).map((line) => format(line[index])).join(", ");
  };
  const highest = (max) => 2 ** Math.ceil(Math.log2(Math.max(1, (1.05 * max) / top))) * top;
  const plot = new uPlot({
    width: 200, height: 118, padding: [10, 16, 0, 0], legend: { show: false }, cursor: { y: false, drag: { x: false } },
    scales: { y: { range: (_, min, max) => [0, highest(max)] } },
    axes: [
      { ...axis, size: 22, space: 52, grid: { show: false }, values: clock },
      { ...axis, size: 52, grid: { stroke: colour("--line"), width: 1 }, splits: (_, index, min, max) => [0, max / 2, max], values: (_, all) => all.map(format) },
    ],
    series: [{}, ...["--busy", "--brand"].slice(0, lines.length).map((name) => ({ stroke: colour(name), fill: () => `${colour(name)()}20`, width: 1.5, points: { show: (plot) => plot.data[1].filter((it) => it !== null).length < 3, size: 4 } }))],
    hooks: { setCursor: [describe], setData: [describe] },
  }, [[], ...lines.map(() => [])], figure);
  new ResizeObserver(([{ contentRect }]) => plot.setSize({ width: contentRect.width, height: 118 })).observe(figure);
  return ({ Start, Step, Points }) => {
    // A young object fills the chart, instead of its last few pixels.
    const first = Math.max(0, Math.min(Points.findIndex(Boolean), Points.length - 10)), points = Points.slice(first);
    plot.setData([points.map((_, index) => Start + (first + index) * Step), ...lines.map((line) => points.map((point) => point && line(point, Step)))]);
  };
}

function showCharts(form) {
  const charts = CHARTS[form.dataset.kind].map((chart) => createChart(form.nextElementSibling, chart));
  const query = () => String(new URLSearchParams([["kind", form.dataset.kind], ...new FormData(form)]));
  const load = async () => {
    const asked = query(), response = document.hidden ? null : await fetch(`/metrics?${asked}`).catch(() => null);
    const series = response?.ok && (await response.json());
    if (!series || asked !== query()) return;
    charts.forEach((update) => update(series));
    $("output", form).textContent = series.MissingNodes.length ? `without ${series.MissingNodes.join(", ")}` : "";
  };
  form.addEventListener("change", load);
  setInterval(load, 10000);
  load();
}

// Logs

const LOG_LINES_MAX = 2000;

function logLine(line, search) {
  const text = line.Text.replace(/\x1b\[[0-9;?]*[A-Za-z]/g, "").trimEnd();
  const start = search ? text.toLowerCase().indexOf(search.toLowerCase()) : -1, end = start + search.length;
  const parts = start < 0 ? [text] : [text.slice(0, start), element("mark", text.slice(start, end)), text.slice(end)];
  const date = new Date(line.Time), time = element("span", date.toLocaleTimeString(undefined, { hourCycle: "h23" }));
  const source = element("span", line.Replica === null ? line.Node : `${line.Replica} ${line.Node}`);
  [time.title, source.className] = [date.toLocaleString(), line.IsWarning ? "bad" : ["warn", "busy", "good"][(line.Replica ?? line.Node.length) % 3]];
  return element("div", time, source, element("span", ...parts));
}

function showLog(section) {
  const lines = $(".lines", section), input = $("input", section), task = new URLSearchParams(location.search).get("task") ?? "";
  let source, timer;
  const open = () => {
    source?.close();
    clearTimeout(timer);
    // Browsers only open six connections to a server, so hidden tabs give theirs up.
    if (document.hidden) return;
    const search = input.value;
    source = new EventSource(`/services/${section.dataset.service}/logs?${new URLSearchParams({ search, task })}`);
    source.onopen = () => lines.replaceChildren();
    source.onerror = () => (source.close(), (timer = setTimeout(open, 3000)));
    source.onmessage = (event) => {
      const follows = lines.scrollHeight - lines.scrollTop - lines.clientHeight < 30;
      lines.dataset.empty = search ? "No line contains this text." : "The log is empty.";
      lines.append(...JSON.parse(event.data).map((line) => logLine(line, search)));
      while (lines.childElementCount > LOG_LINES_MAX) lines.firstChild.remove();
      if (follows) lines.scrollTop = lines.scrollHeight;
    };
  };
  $(".filter", section).hidden = !task;
  input.addEventListener("input", () => (clearTimeout(timer), (timer = setTimeout(open, 250))));
  input.form.addEventListener("submit", (event) => event.preventDefault());
  document.addEventListener("visibilitychange", open);
  document.addEventListener("keydown", (event) => {
    if (event.key === "/" && !event.target.matches("input")) (event.preventDefault(), input.focus());
  });
  open();
}

// Actions

function showResults(result) {
  let timer;
  new MutationObserver(() => {
    clearTimeout(timer);
    if (result.firstChild) timer = setTimeout(() => result.replaceChildren(), $(".bad", result) ? 20000 : 6000);
  }).observe(result, { childList: true });
  document.addEventListener("htmx:error", (event) => {
    if (!event.target.matches?.(".action")) return;
    result.replaceChildren(Object.assign(element("p", "No answer from the cluster. The action may not have been carried out."), { className: "notice bad" }));
  });
}

const showCommand = (form) => form.addEventListener("input", () => ($("output", form).value = form.elements.replicas.value));

const parts = { "#link": useLink, "#live": watchConnection, ".charts": showCharts, "#log": showLog, "#result": showResults, "#scale": showCommand };
for (const [selector, start] of Object.entries(parts)) document.querySelectorAll(selector).forEach((part) => start(part));
addEventListener("hashchange", () => $("#link") && useLink($("#link")));
showTimes();
setInterval(showTimes, 1000);
