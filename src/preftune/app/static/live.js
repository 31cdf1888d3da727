// The part #live of a page shows its newest state while a job goes on. Without this script such pages load themselves again.
const PAUSE = 2500;

async function follow() {
  const shown = document.querySelector("#live");
  if (!shown?.dataset.active) return;
  try {
    const answer = await fetch(location.href);
    const page = new DOMParser().parseFromString(await answer.text(), "text/html").querySelector("#live");
    if (answer.ok && !page) return location.reload(); // what the job made has a page of its own
    if (answer.ok) {
      for (const one of page.querySelectorAll("details[id]")) one.open = document.getElementById(one.id)?.open;
      update(shown, page);
    }
  } catch {
    // the server is away for a moment; the job is not
  }
  setTimeout(follow, PAUSE);
}
setTimeout(follow, PAUSE);

// Replaces only what differs: a selection, the focus and the place in a long text stay. A link or button is never turned into another one
// under the pointer.
function update(old, now) {
  if (old.isEqualNode(now)) return;
  const [before, after] = [old, now].map((one) => [...one.childNodes]);
  const same = after.length && before.length === after.length && old.cloneNode().isEqualNode(now.cloneNode());
  if (!same || old.matches("a, button")) return old.replaceWith(now);
  before.forEach((one, number) => update(one, after[number]));
}
