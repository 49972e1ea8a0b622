// Keeps each element with `data-live` up to date. The attribute is the interval in seconds.
"use strict";

const outdated = document.getElementById("outdated");

function warn(text) {
  outdated.textContent = text;
  outdated.hidden = !text;
}

// Replaces the content of `live`, and keeps the keyboard focus and the position of wide tables.
function replace(live, fresh) {
  const focused = live.contains(document.activeElement) && document.activeElement.getAttribute("href");
  const positions = [...live.querySelectorAll(".scroll")].map((table) => table.scrollLeft);
  live.replaceChildren(...fresh.childNodes);
  live.querySelectorAll(".scroll").forEach((table, index) => (table.scrollLeft = positions[index] ?? 0));
  if (focused) {
    live.querySelector(`a[href="${CSS.escape(focused)}"]`)?.focus({ preventScroll: true });
  }
}

async function update(live) {
  const response = await fetch(location.href, { signal: AbortSignal.timeout(20000) });
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  if (!response.ok) {
    const why = (page.querySelector(".error") ?? page.body).textContent;
    return warn(live.id === "retry" ? "" : `This page is outdated: ${why}`);
  }
  const fresh = page.getElementById(live.id);
  if (!fresh) {
    return location.reload();
  }
  warn("");
  const selection = getSelection();
  const isSelecting = !selection.isCollapsed && live.contains(selection.anchorNode);
  if (!isSelecting && fresh.innerHTML !== live.innerHTML) {
    replace(live, fresh);
  }
}

async function follow(live) {
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, live.dataset.live * 1000));
    if (!document.hidden) {
      await update(live).catch(() => warn("This page is outdated: raft-kv console does not respond."));
    }
  }
}

document.querySelectorAll("[data-live]").forEach(follow);
