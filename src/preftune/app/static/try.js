// Both answers appear while they are written. Without this script the page waits for the whole ones.
addEventListener("submit", async (event) => {
  const form = event.target, page = document.querySelector("#talk");
  if (!page?.contains(form)) return;
  event.preventDefault();
  event.stopPropagation(); // the page stays, so its forms are sent more than once
  const data = new URLSearchParams(new FormData(form, event.submitter));
  const buttons = page.querySelectorAll("button"), error = page.querySelector(".error");
  buttons.forEach((button) => (button.disabled = true));
  error.textContent = "";
  try {
    if (form.id === "message") await answer(data, form, page);
    const reply = await fetch(form.action, { method: "POST", body: data });
    const next = new DOMParser().parseFromString(await reply.text(), "text/html");
    if (!reply.ok) throw new Error(next.querySelector("[role=alert] p")?.textContent ?? reply.statusText);
    page.replaceWith(next.querySelector("#talk"));
    document.querySelector("#message textarea").focus();
  } catch (problem) {
    error.textContent = problem.message;
    buttons.forEach((button) => (button.disabled = false));
  }
}, true);

// The models stay loaded while somebody writes.
let woken = Date.now();
addEventListener("input", (event) => {
  const run = event.target.form?.elements.run?.value;
  if (!run || Date.now() - woken < 60000) return;
  woken = Date.now();
  fetch(`${document.documentElement.dataset.at}try?${new URLSearchParams({ run })}`);
});

// Shows what the models write, and puts their whole answers into the form instead of the message.
async function answer(data, form, page) {
  const places = [...page.querySelectorAll("#answers .text")], whole = [];
  const turns = JSON.parse(data.get("turns")), before = JSON.parse(data.get("answers"));
  if (before.length) turns.push({ role: "assistant", content: before.at(-1).text });
  turns.push({ role: "user", content: data.get("message").trim() });
  const question = page.querySelector("#question").content.firstElementChild.cloneNode(true);
  question.firstElementChild.textContent = turns.at(-1).content;
  page.querySelector(".thread .asking")?.remove(); // of an attempt that failed
  page.querySelector(".thread").appendChild(question).classList.add("asking");
  page.querySelectorAll("#answers form, #answers .hint").forEach((one) => one.remove());
  page.querySelector("#answers").hidden = false;
  const began = Date.now(), waits = ["start"];
  const wait = () => places.forEach((place, side) => whole[side] || (place.textContent = waits[side] ? `${form.dataset[waits[side]]} ${Math.round((Date.now() - began) / 1000)}\u00a0s` : form.dataset.next));
  const clock = setInterval(wait, 1000);
  wait();
  places.forEach((place) => (place.ariaBusy = true)); // a screen reader says no seconds
  try {
    await write(form.action, data, places, whole, (side, why) => (waits[side] = why, wait()));
  } finally {
    clearInterval(clock);
    places.forEach((place) => (place.ariaBusy = false));
  }
  if (whole.length < places.length) throw new Error(form.dataset.ended);
  data.set("answers", JSON.stringify(whole));
  data.set("turns", JSON.stringify(turns));
  data.delete("message");
}

// Fills in the answers as far as they are written.
async function write(address, data, places, whole, wait) {
  const stream = await fetch(`${address}/words`, { method: "POST", body: data });
  if (!stream.ok) throw new Error(new DOMParser().parseFromString(await stream.text(), "text/html").querySelector("[role=alert] p")?.textContent ?? stream.statusText);
  const reader = stream.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", part; !(part = await reader.read()).done; ) {
    const lines = (rest + part.value).split("\n");
    rest = lines.pop();
    for (const { side, error, waiting, ...answer } of lines.map((line) => JSON.parse(line))) {
      if (error) throw new Error(error);
      if (waiting) wait(side, waiting);
      else places[side].textContent = (whole[side] = answer).text;
    }
  }
}
