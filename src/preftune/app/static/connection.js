// Says when the app cannot be reached, and notices when it is back. Until then links wait: the browser would show a page of its own instead.
const PAUSE = 10000, SOON = 2000;
const message = document.getElementById("away");
let wanted = "";

async function isThere() {
  try {
    const answer = await fetch(`${document.documentElement.dataset.at}static/icon.svg`, { method: "HEAD", cache: "no-store", signal: AbortSignal.timeout?.(SOON * 4) });
    return answer.status < 500; // else a proxy says that the app is being restarted
  } catch {
    return false;
  }
}

async function look() {
  if (!document.hidden) {
    message.hidden = await isThere();
    if (message.hidden && wanted) return location.assign(wanted);
  }
  setTimeout(look, message.hidden ? PAUSE : SOON);
}
setTimeout(look, PAUSE);

document.addEventListener("click", (event) => {
  const link = event.target.closest("a[href]");
  if (message.hidden || !link || link.origin !== location.origin || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  wanted = link.href;
}, true);
