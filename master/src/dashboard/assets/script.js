// Adds charts, live updates, local times and copy buttons to pages that the server has rendered.
// Links and forms work without this script.
(() => {
  "use strict";
  const root = document.documentElement;
  const all = (selector, within = document) => [...within.querySelectorAll(selector)];
  const systemDark = matchMedia("(prefers-color-scheme: dark)");
  // Apply the saved theme before the first paint, so that the wrong theme never flashes.
  if (localStorage.theme) root.dataset.theme = localStorage.theme;

  // ---- Charts ----

  const rounded = (value) => Number(value.toPrecision(3));

  function bytesPerSecond(value) {
    const unit = Math.min(4, Math.floor(Math.log2(Math.max(value, 1)) / 10));
    return `${rounded(value / 1024 ** unit)} ${["B", "KiB", "MiB", "GiB", "TiB"][unit]}/s`;
  }

  const THROUGHPUT = { field: "bytes_per_s", scale: (value) => value, show: bytesPerSecond, width: 68, ticks: Array.from({ length: 50 }, (_, i) => 2 ** i) };
  const CHARTS = {
    wait: { layers: "waits", field: "wait_us_per_s", scale: (value) => value / 1e6, show: rounded },
    share: { layers: "tiers", field: "bytes_per_s", scale: (value, sum) => (sum ? (100 * value) / sum : null), show: (v) => `${Math.round(v)}%`, max: 100 },
    read: { layers: "tiers", ...THROUGHPUT },
    written: { layers: "writes", ...THROUGHPUT },
  };

  // Returns the computed colour of a CSS class, because a canvas cannot use CSS variables.
  function colour(className) {
    const probe = document.body.appendChild(Object.assign(document.createElement("span"), { className }));
    const value = getComputedStyle(probe).color;
    probe.remove();
    return value;
  }

  const TIME_STEPS = [1, 2, 10, 15, 30, 60, 120, 240, 360, 720, 1440, 2880, 7200, 14400].map((minutes) => 60 * minutes);

  function timeTicks(plot, ticks, axis, space, step) {
    const time = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
    return ticks.map((at) => new Date(at * 1000).toLocaleString([], step >= 86400 ? { month: "short", day: "numeric" } : time));
  }

  // Each series is the sum of its layer and the layers below it. The top one is drawn first.
  function stack(points, { layers: name, field, scale }) {
    const layers = points[name];
    const sum = (count, i) => layers.slice(0, count).reduce((total, layer) => total + layer[field][i], 0);
    const series = layers.map((layer, n) => layer[field].map((value, i) => (value === null ? null : scale(sum(n + 1, i), sum(layers.length, i)))));
    return [series[0].map((_, i) => points.start + i * points.step), ...series.reverse()];
  }

  function drawChart(element, points) {
    const kind = CHARTS[element.dataset.chart];
    if (element.plot) return element.plot.setData(stack(points, kind));
    const font = `11px ${getComputedStyle(element).fontFamily}`;
    const axis = { font, stroke: colour("muted"), grid: { stroke: colour("client"), width: 1 }, ticks: { show: false } };
    const layer = ({ name, title }) => ({
      label: title,
      fill: colour(name),
      width: 0,
      paths: uPlot.paths.bars({ size: [1, Infinity], align: 1 }),
      points: { show: false },
      value: (plot, value, series, i) => (value == null ? "–" : kind.show(value - (plot.data[series + 1]?.[i] ?? 0))),
    });
    const options = {
      width: element.clientWidth,
      height: 150,
      padding: [8, 14, 0, 0],
      cursor: { y: false, drag: { x: false }, points: { show: false } },
      scales: { x: { range: (plot, min, max) => [min, max + points.step] }, y: { range: (plot, min, max) => [0, kind.max ?? (max * 1.1 || 1)] } },
      axes: [
        { ...axis, grid: { show: false }, size: 26, space: 44, incrs: TIME_STEPS, values: timeTicks },
        { ...axis, size: kind.width ?? 42, ...(kind.ticks && { incrs: kind.ticks }), values: (plot, ticks) => ticks.map(kind.show) },
      ],
      series: [{ value: (plot, at) => (at == null ? "–" : localTime(at * 1000)) }, ...points[kind.layers].map(layer).reverse()],
    };
    element.plot = new uPlot(options, stack(points, kind), element);
    // Disable the legend's toggles. A hidden layer would look like part of the layer above it.
    element.querySelector(".u-legend").inert = true;
  }

  function drawCharts() {
    for (const group of all("[data-points]")) {
      const points = JSON.parse(group.dataset.points);
      all("[data-chart]", group).forEach((element) => drawChart(element, points));
    }
  }

  function redrawCharts() {
    for (const element of all("[data-chart]")) element.plot = element.plot?.destroy();
    drawCharts();
  }

  // ---- Times and commands ----

  const localTime = (ms) => new Date(ms).toLocaleString([], { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", second: "2-digit" });
  const quoted = (word) => (/^[\w/:=.-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

  function argument(input) {
    let value = input.value.trim();
    if (input.type === "checkbox") return input.checked === input.defaultChecked ? "" : `--${input.checked ? "" : "no-"}${input.name}`;
    if (value === input.dataset.was) return "";
    if (input.dataset.was) value ||= "0";
    if (!value) return input.required ? input.name.toUpperCase() : "";
    if (input.dataset.flag?.endsWith("=")) return input.dataset.flag + quoted(value);
    return input.dataset.flag ? value.split(/\s+/).map((word) => `${input.dataset.flag} ${quoted(word)}`).join(" ") : quoted(value);
  }

  function fillIn(page) {
    for (const element of all("[data-time]", page)) element.textContent = localTime(Number(element.dataset.time));
    for (const code of all("form [data-command]", page)) {
      code.textContent = code.dataset.command.replace(/\{(\w+)\}/g, (_, name) => argument(code.closest("form").elements[name])).replace(/ +$/, "");
    }
  }

  async function copy(button) {
    const code = button.previousElementSibling;
    getSelection().selectAllChildren(code);
    await navigator.clipboard.writeText(code.textContent);
    button.textContent = "Copied";
    setTimeout(() => (button.textContent = "Copy"), 1500);
  }

  // ---- Live updates ----

  // A form's confirmation lasts for a few seconds, and neither a reload nor a bookmark repeats it.
  const opened = { url: location.href, until: Date.now() + 8000 };
  const plain = new URL(location.href);
  plain.searchParams.delete("done");
  if (location.search.includes("done=")) history.replaceState(null, "", plain);

  async function update() {
    const response = await fetch(Date.now() < opened.until ? opened.url : location.href, { signal: AbortSignal.timeout(15000) });
    if (response.redirected) return location.assign(response.url);
    if (!response.ok) throw new Error(response.statusText);
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    fillIn(page);
    // Skip charts and forms, because their state exists only in the browser.
    const beforeNodeMorphed = (node) => !node.matches?.("[data-chart], form");
    Idiomorph.morph(document.querySelector("main"), page.querySelector("main"), { callbacks: { beforeNodeMorphed } });
    drawCharts();
  }

  async function keepUpdating() {
    for (let heading; (heading = document.querySelector("[data-refresh]")); ) {
      await new Promise((wake) => setTimeout(wake, heading.dataset.refresh * 1000));
      if (document.hidden || document.querySelector("#pause").ariaPressed === "true") continue;
      document.querySelector("#offline").textContent = await update().then(() => "", () => "Not up to date");
    }
  }

  // ---- Wiring ----

  addEventListener("click", (event) => {
    const { target } = event;
    if (target.matches("[data-copy]")) copy(target);
    if (target.matches("#pause")) target.ariaPressed = String(target.ariaPressed !== "true");
    if (target.matches("#theme")) {
      const isDark = root.dataset.theme ? root.dataset.theme === "dark" : systemDark.matches;
      localStorage.theme = root.dataset.theme = isDark ? "light" : "dark";
      redrawCharts();
    }
    if (target.matches("[data-back]") && history.length > 1) {
      event.preventDefault();
      history.back();
    }
  });
  addEventListener("submit", (event) => {
    const question = event.target.dataset.confirm;
    if (question && !confirm(question)) event.preventDefault();
  });
  addEventListener("input", () => fillIn(document));
  addEventListener("resize", redrawCharts);
  systemDark.addEventListener("change", redrawCharts);

  // `efc dashboard` passes the sign-in ticket in the URL fragment, which no server or proxy logs.
  function signIn() {
    const form = document.querySelector("#login");
    if (!form || !location.hash.startsWith("#efc")) return;
    form.elements.token.value = location.hash.slice(1);
    history.replaceState(null, "", location.pathname);
    form.submit();
  }
  addEventListener("hashchange", signIn);
  addEventListener("DOMContentLoaded", () => {
    signIn();
    fillIn(document);
    drawCharts();
    all("pre").forEach((log) => (log.scrollTop = log.scrollHeight));
    keepUpdating();
  });
})();
