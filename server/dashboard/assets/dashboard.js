// The behaviour of the pages: times, the notice about a lost connection, charts and logs.
// Text from the cluster only enters a page through textContent.
"use strict";

const $ = (selector, parent = document) => parent.querySelector(selector);
const $$ = (selector, parent = document) => [...parent.querySelectorAll(selector)];

// Puts a choice into the address of the page.
function remember(name, value) {
  const url = new URL(location);
  value ? url.searchParams.set(name, value) : url.searchParams.delete(name);
  history.replaceState(null, "", url);
}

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

const DATE = new Intl.DateTimeFormat(undefined, { month: "short", day: "numeric" });
const TIME = new Intl.DateTimeFormat(undefined, { timeStyle: "medium", hourCycle: "h23" });
const dateAndTime = (date) => `${DATE.format(date)} ${TIME.format(date)}`;

function showTimes() {
  for (const time of document.querySelectorAll("time[datetime]")) {
    const date = new Date(time.dateTime), text = time.className === "date" ? dateAndTime(date) : distance(date);
    if (time.textContent !== text) [time.textContent, time.title] = [text, date.toLocaleString()];
  }
}

// Connections

// Keeps a WebSocket open while the page is visible. The server sends a text at least every two seconds, which may be
// empty. Returns a function that connects again.
function subscribe(address, handlers) {
  let socket, timer;
  const retry = async () => {
    // A WebSocket does not tell why it was refused.
    const response = await fetch("/", { method: "HEAD", signal: AbortSignal.timeout(3000) }).catch(() => null);
    response?.status === 401 ? location.reload() : connect();
  };
  const retryAfter = (delay) => (clearTimeout(timer), (timer = setTimeout(retry, delay)));
  const connect = () => {
    clearTimeout(timer);
    if (socket) Object.assign(socket, { onopen: null, onmessage: null, onclose: null }).close();
    if (document.hidden) return;
    // A connection can also end without a word.
    retryAfter(10000);
    socket = Object.assign(new WebSocket(location.origin.replace("http", "ws") + address()), {
      onopen: handlers.open,
      onmessage: ({ data }) => (retryAfter(10000), handlers.message(data)),
      onclose: () => retryAfter(1000),
    });
  };
  document.addEventListener("visibilitychange", connect);
  connect();
  return connect;
}

function watchConnection(live) {
  const notice = $("#disconnected");
  let heard = Date.now(), shown = heard;
  subscribe(() => live.dataset.source, {
    message(text) {
      [heard, notice.hidden] = [Date.now(), true];
      if (text) htmx.swap({ text, target: live, sourceElement: live, swap: "innerMorph" });
    },
  });
  document.addEventListener("visibilitychange", () => (shown = Date.now()));
  setInterval(() => {
    if (document.hidden || Date.now() - Math.max(heard, shown) < 5000) return;
    [$("time", notice).dateTime, notice.hidden] = [new Date(heard).toISOString(), false];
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
    ["Failed requests", perSecond, 1, (point) => point[1]],
    ["Average latency", milliseconds, 0.01, (point) => (point[0] > 0 ? point[2] / point[0] : null)],
  ],
};

const MARKS = { release: "--good", crash: "--bad", restart: "--bad" };

// `marks` returns the events to draw, and `open` gets the period around a click.
function createChart(parent, [title, format, top, ...lines], marks, open) {
  const colour = (name) => () => getComputedStyle(parent).getPropertyValue(name).trim();
  const value = element("span"), figure = element("figure", element("figcaption", element("span", title), value));
  figure.className = "card";
  parent.append(figure);
  const axis = { stroke: colour("--muted"), font: "10px Inter, system-ui, sans-serif", ticks: { show: false }, gap: 4 };
  const clock = (plot, times) => {
    const isLong = plot.scales.x.max - plot.scales.x.min > 2 * 86400;
    const style = isLong ? { month: "short", day: "numeric" } : { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
    const labels = times.map((time) => new Date(time * 1000).toLocaleString(undefined, style));
    // Several ticks may fall into the same minute or day.
    return labels.map((label, index) => (label === labels[index - 1] ? "" : label));
  };
  const describe = ({ cursor, data }) => {
    const index = cursor.idx ?? data[1].findLastIndex((it) => it !== null);
    value.textContent = data[1][index] == null ? "–" : data.slice(1).map((line) => format(line[index])).join(", ");
  };
  const drawMarks = (plot) => {
    const { ctx, bbox } = plot, width = devicePixelRatio;
    for (const event of marks()) {
      // An event of the last seconds is newer than the last sample.
      const [from, to] = [event.Time, event.LastTime].map((time) => Math.min(plot.valToPos(new Date(time) / 1000, "x", true), bbox.left + bbox.width));
      if (!(to >= bbox.left)) continue;
      const start = Math.max(from, bbox.left);
      ctx.fillStyle = colour(MARKS[event.Kind])();
      ctx.fillRect(start - 2 * width, bbox.top - 5 * width, to - start + 5 * width, 4 * width);
      ctx.fillRect(start, bbox.top - width, width, bbox.height + width);
    }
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
    hooks: { setCursor: [describe], setData: [describe], draw: [drawMarks] },
  }, [[], ...lines.map(() => [])], figure);
  plot.over.addEventListener("click", (event) => {
    const at = (offset) => plot.posToVal(event.clientX - plot.over.getBoundingClientRect().left + offset, "x");
    // A pixel may stand for hours, and a sample is stored at the end of its interval.
    const margin = Math.max(60, at(4) - at(0), plot.data[0][1] - plot.data[0][0]);
    if (Number.isFinite(margin)) open(Math.floor(at(0) - margin), Math.ceil(at(0) + margin));
  });
  new ResizeObserver(([{ contentRect }]) => plot.setSize({ width: contentRect.width, height: 118 })).observe(figure);
  return ({ Start, Step, Points }) => {
    // A young object fills the chart, instead of its last few pixels.
    const first = Math.max(0, Math.min(Points.findIndex(Boolean), Points.length - 10)), points = Points.slice(first);
    plot.setData([points.map((_, index) => Start + (first + index) * Step), ...lines.map((line) => points.map((point) => point && line(point, Step)))]);
  };
}

function showCharts(form) {
  let events = [];
  const scope = () => form.elements.name.selectedOptions[0].dataset;
  const open = (since, until) => location.assign(`/logs?${new URLSearchParams({ ...scope(), since, until })}`);
  const isMarked = (event) => event.Kind in MARKS && (event.Kind === "release" || [event.Service, ""].includes(scope().service));
  const charts = CHARTS[form.dataset.kind].map((chart) => createChart(form.nextElementSibling, chart, () => events.filter(isMarked), open));
  const query = () => String(new URLSearchParams([["kind", form.dataset.kind], ...new FormData(form)]));
  const get = (path) => fetch(path).then((response) => (response.ok ? response.json() : null)).catch(() => null);
  const load = async () => {
    const asked = query(), series = document.hidden ? null : await get(`/metrics?${asked}`);
    const history = series && (await get(`/events?${new URLSearchParams({ application: scope().application, since: series.Start })}`));
    if (!series || asked !== query()) return;
    // A service outside of applications has no releases.
    events = (history?.Events ?? []).filter((event) => !scope().service || event.Application === scope().application);
    charts.forEach((update) => update(series));
    $("output", form).textContent = series.MissingNodes.length ? `without ${series.MissingNodes.join(", ")}` : "";
  };
  for (const [name, value] of new URLSearchParams(location.search)) {
    if ($$(name === "name" ? "option" : "input", form).some((it) => it.value === value) && form.elements[name]) form.elements[name].value = value;
  }
  form.addEventListener("change", (event) => (remember(event.target.name, event.target.value), load()));
  setInterval(load, 10000);
  load();
}

// Logs

const LOG_LINES_MAX = 2000;

function logLine(line, search) {
  const text = line.Text.replace(/\x1b\[[0-9;?]*[A-Za-z]/g, "").trimEnd();
  const start = search ? text.toLowerCase().indexOf(search.toLowerCase()) : -1, end = start + search.length;
  const parts = start < 0 ? [text] : [text.slice(0, start), element("mark", text.slice(start, end)), text.slice(end)];
  const date = new Date(line.Time), time = element("span", line.IsWarning ? "" : dateAndTime(date));
  const source = element("span", line.Replica === null ? line.Node : `${line.Replica} ${line.Node}`);
  [time.title, source.className] = [date.toLocaleString(), line.IsWarning ? "bad" : ["warn", "busy", "good"][(line.Replica ?? line.Node.length) % 3]];
  return element("div", time, source, element("span", ...parts));
}

function showLog(section) {
  const lines = $(".lines", section), input = $("input", section), task = new URLSearchParams(location.search).get("task") ?? "";
  let search, timer;
  const address = () => `/services/${section.dataset.service}/logs?${new URLSearchParams({ search: (search = input.value), task })}`;
  const reconnect = subscribe(address, {
    open: () => (lines.replaceChildren(), delete lines.dataset.empty),
    message(text) {
      const follows = lines.scrollHeight - lines.scrollTop - lines.clientHeight < 30;
      lines.dataset.empty = search ? "No line contains this text." : "The log is empty.";
      lines.append(...JSON.parse(text || "[]").map((line) => logLine(line, search)));
      while (lines.childElementCount > LOG_LINES_MAX) lines.firstChild.remove();
      if (follows) lines.scrollTop = lines.scrollHeight;
    },
  });
  $(".filter", section).hidden = !task;
  input.addEventListener("input", () => (clearTimeout(timer), (timer = setTimeout(reconnect, 250))));
  input.form.addEventListener("submit", (event) => event.preventDefault());
}

// The filter of the overview, and the pages about a period

function showFilter(filter) {
  const input = $("input", filter);
  const apply = () => {
    const words = input.value.toLowerCase().split(" ");
    for (const row of $$("tr[data-terms]")) {
      const text = `${row.textContent} ${row.dataset.terms}`.toLowerCase(), hidden = !words.every((word) => text.includes(word));
      if (row.hidden !== hidden) row.hidden = hidden;
    }
  };
  input.value = new URLSearchParams(location.search).get("filter") ?? "";
  input.addEventListener("input", () => (remember("filter", input.value), apply()));
  new MutationObserver(apply).observe($("#live"), { childList: true, attributeFilter: ["hidden"], subtree: true });
  apply();
}

// The visitor enters local times. The address has seconds since 1970.
function showPeriod(period) {
  for (const input of $$("[type=datetime-local]", period)) {
    const stored = input.nextElementSibling, date = new Date(stored.value * 1000);
    input.valueAsNumber = date - date.getTimezoneOffset() * 60000;
    input.addEventListener("input", () => (stored.value = Math.max(1, new Date(input.value) / 1000 || 0)));
  }
  $("select", period.parentNode)?.addEventListener("change", (event) => (event.target.form.elements.task.value = event.target.form.elements.git.value = "", event.target.form.requestSubmit()));
}

function showHistogram(histogram) {
  for (const end of $$("[data-seconds]", histogram)) end.textContent = dateAndTime(new Date(end.dataset.seconds * 1000));
  for (const bar of $$("[data-start]", histogram)) $("title", bar).textContent += ` from ${dateAndTime(new Date(bar.dataset.start))}`;
}

document.addEventListener("keydown", (event) => {
  const search = $("input[type=search]");
  if (search && event.key === "/" && !event.target.matches("input, textarea")) (event.preventDefault(), search.focus());
});

// Actions

function showResults(result) {
  let timer;
  new MutationObserver(() => {
    clearTimeout(timer);
    // A question waits for its answer.
    if (result.firstChild && !$("button", result)) timer = setTimeout(() => result.replaceChildren(), $(".bad", result) ? 20000 : 6000);
  }).observe(result, { childList: true });
  result.addEventListener("click", (event) => event.target.matches(".dismiss") && result.replaceChildren());
  document.addEventListener("htmx:error", (event) => {
    if (!event.target.matches?.(".action")) return;
    result.replaceChildren(Object.assign(element("p", "No answer from the cluster. The action may not have been carried out."), { className: "notice bad" }));
  });
}

// The form follows the cluster, so that "one more" means one more than there are.
function showScale(form) {
  const { replicas, from } = form.elements;
  const showCommand = () => ($("output", form).value = replicas.value);
  form.addEventListener("input", showCommand);
  document.addEventListener("htmx:after:swap", () => {
    const count = $("[data-replicas]")?.dataset.replicas ?? from.value;
    if (count !== from.value) (replicas.value = from.value = count), showCommand();
  });
}

const parts = { "#link": useLink, "#live": watchConnection, ".charts": showCharts, "#log": showLog, "#result": showResults, "#scale": showScale,
  "#filter": showFilter, ".period": showPeriod, ".histogram": showHistogram };
for (const [selector, start] of Object.entries(parts)) document.querySelectorAll(selector).forEach((part) => start(part));
addEventListener("hashchange", () => $("#link") && useLink($("#link")));
showTimes();
$("#found")?.scrollTo(0, $("#found").scrollHeight);
document.addEventListener("htmx:after:swap", showTimes);
setInterval(showTimes, 1000);
