// Auto-refreshes a queue page by fetching and replacing its live region.
//
// Refreshing is suspended while the tab is hidden, a form is in use or text is selected. Errors are
// displayed and the request is retried, unless the user has been logged out. The server sets the
// interval with each response, and an error keeps the last one.

const REQUEST_TIMEOUT_MS = 10_000;

const region = document.getElementById("groupqueue-live");
const statusLabel = document.getElementById("groupqueue-status");
const toggle = document.getElementById("groupqueue-toggle");

if (region && statusLabel && toggle && getInterval().ms) {
  let timer = 0;
  let dueAt = 0;
  let running = false;
  let fetching = false;

  const showStatus = (name, isStale) => {
    statusLabel.textContent = name === "running" ? getInterval().text : region.dataset[name];
    statusLabel.classList.toggle("error", isStale);
    region.classList.toggle("stale", isStale);
  };

  const setTimer = () => {
    window.clearTimeout(timer);
    if (running && !document.hidden) {
      // The system clock may have been set back.
      timer = window.setTimeout(refresh, Math.min(dueAt - Date.now(), getInterval().ms));
    }
  };

  const schedule = () => {
    dueAt = Date.now() + getInterval().ms;
    setTimer();
  };

  const start = () => {
    running = true;
    toggle.textContent = region.dataset.pause;
    showStatus("running", false);
  };

  const stop = (reason) => {
    running = false;
    window.clearTimeout(timer);
    toggle.textContent = region.dataset.continue;
    showStatus(reason, reason !== "paused");
  };

  const refresh = async () => {
    if (fetching) {
      return;
    }
    if (isInUse()) {
      showStatus("waiting", false);
      schedule();
      return;
    }
    fetching = true;
    const result = await fetchFragment(region.dataset.url);
    fetching = false;
    if (!running) {
      return;
    }
    if (result.error === "forbidden") {
      stop(result.error);
      return;
    }
    if (result.error) {
      showStatus(result.error, true);
    } else if (!isInUse()) {
      replaceContent(result.html);
      showStatus("running", false);
    }
    schedule();
  };

  toggle.addEventListener("click", () => {
    if (running) {
      stop("paused");
    } else {
      start();
      refresh();
    }
  });
  // A tab that becomes visible only refreshes when that is due, so switching tabs adds no load.
  document.addEventListener("visibilitychange", setTimer);

  toggle.hidden = false;
  start();
  schedule();
}

// Returns the time between refreshes, which is 0 for never, and the text that describes it.
function getInterval() {
  const element = document.getElementById("groupqueue-interval");
  return { ms: Number(element?.dataset.seconds) * 1000, text: element?.textContent.trim() };
}

// Returns whether the user is interacting with the region, in which case it must not be replaced.
function isInUse() {
  const selection = document.getSelection();
  const selecting = selection && !selection.isCollapsed && region.contains(selection.anchorNode);
  const form = region.querySelector(
    "form:hover, form:focus-within, details[open], :popover-open, input:checked, .editor",
  );
  return Boolean(selecting || form);
}

async function fetchFragment(url) {
  try {
    const response = await fetch(url, {
      credentials: "same-origin",
      headers: { "X-Requested-With": "XMLHttpRequest" },
      // Don't follow redirects, or the login page would be rendered inside the region.
      redirect: "manual",
      signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS),
    });
    if (response.ok) {
      return { html: await response.text() };
    }
    if (response.type === "opaqueredirect" || response.status === 403) {
      return { error: "forbidden" };
    }
    return { error: response.status === 503 ? "unavailable" : "failed" };
  } catch {
    return { error: "failed" };
  }
}

// Replaces the content, preserving scroll positions, focus and whatever was typed into a filter.
function replaceContent(html) {
  const scrollPositions = new Map();
  for (const element of region.querySelectorAll(".scroll")) {
    scrollPositions.set(element.id, [element.scrollLeft, element.scrollTop]);
  }
  const restoreFocus = saveFocus();
  const filter = region.querySelector("form.filter");
  const { scrollX, scrollY } = window;

  region.innerHTML = html;

  if (filter) {
    region.querySelector("form.filter")?.replaceWith(filter);
  }
  for (const [id, position] of scrollPositions) {
    document.getElementById(id)?.scrollTo(...position);
  }
  restoreFocus();
  window.scrollTo(scrollX, scrollY);
}

// Returns a function that focuses the new counterpart of the focused element. If that is gone, its
// table or the region gets the focus, because a neighbour might act on something else.
function saveFocus() {
  const focused = document.activeElement;
  if (focused === region || !region.contains(focused)) {
    return () => {};
  }
  const key = getKey(focused);
  const findAlike = () =>
    [...region.querySelectorAll(focused.tagName)].filter((element) => getKey(element) === key);
  const index = findAlike().indexOf(focused);
  const tableId = focused.closest(".scroll")?.id;
  return () => {
    const target = findAlike()[index] ?? document.getElementById(tableId) ?? region;
    target.focus({ preventScroll: true });
  };
}

// Identifies an element by its section, row and purpose. Counts in labels change, so they're ignored.
function getKey(element) {
  const text = element.textContent.replace(/[\d\s.,+]/g, "");
  const label = element.id || element.href || element.value || text;
  const row = element.closest("tr, .step")?.querySelector("th, .step-call")?.textContent;
  return [element.closest("section")?.id, row, label].join("\n");
}
