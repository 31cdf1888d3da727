// The team's chat: streamed answers, regenerating, thumbs and suggestions. Without this script the page only sends messages.
// The conversation lives in this tab. All HTML that is inserted here was rendered, and escaped, by the server.
const form = document.getElementById("message"), talk = document.getElementById("talk"), scroller = document.getElementById("scroller");
const input = form.elements.message, keep = form.elements.keep, words = form.dataset;
const send = form.querySelector("button"), stop = document.getElementById("stop");
const STORED = `chat-${form.action}`, NOT_KEPT = "chat-not-kept";

// Each is { question, answers: [{ text, html, id, rating }], shown }, where `shown` is the answer that the conversation continues from.
let exchanges = JSON.parse(sessionStorage.getItem(STORED) ?? "[]");
let running = null; // aborts the answer that is being written

const copyOf = (id) => document.getElementById(id).content.firstElementChild.cloneNode(true);
const shownAnswer = (exchange) => exchange.answers[exchange.shown];
const exchangeOf = (element) => exchanges[element.closest(".message").dataset.exchange];
const remember = () => sessionStorage.setItem(STORED, JSON.stringify(exchanges.filter(shownAnswer)));
const scrollToEnd = () => (scroller.scrollTop = scroller.scrollHeight);

// Follows a growing answer, unless the reader has scrolled up.
function following(change) {
  const atEnd = scroller.scrollHeight - scroller.scrollTop - scroller.clientHeight < 80;
  change();
  if (atEnd) scrollToEnd();
}

function questionElement(exchange) {
  const message = copyOf("question");
  message.firstElementChild.textContent = exchange.question;
  return message;
}

function answerElement(exchange) {
  const holder = document.createElement("template"), { html, rating } = shownAnswer(exchange);
  holder.innerHTML = html;
  const message = holder.content.firstElementChild, versions = message.querySelector(".versions");
  message.dataset.exchange = exchanges.indexOf(exchange);
  versions.hidden = exchange.answers.length < 2;
  const [previous, count, next] = versions.children;
  count.textContent = `${exchange.shown + 1}/${exchange.answers.length}`;
  previous.disabled = exchange.shown === 0;
  next.disabled = exchange.shown === exchange.answers.length - 1;
  showRating(message, rating);
  return message;
}

function showRating(message, rating) {
  for (const thumb of message.querySelectorAll("[aria-pressed]")) thumb.setAttribute("aria-pressed", thumb.dataset.do === rating);
}

function say(message, text) {
  const place = message.querySelector(".said");
  place.textContent = text;
  setTimeout(() => place.textContent === text && (place.textContent = ""), 5000);
}

// Throws an error with the server's explanation if the request is refused.
async function post(path, fields, signal) {
  const response = await fetch(`${form.action}/${path}`, { method: "POST", body: new URLSearchParams(fields), signal }).catch(() => {
    throw new Error(words.offline);
  });
  if (response.ok) return response;
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  throw new Error(page.querySelector("[role=alert] p")?.textContent ?? words.offline);
}

async function* jsonLines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", part; !(part = await reader.read().catch(() => ({ done: true }))).done; ) {
    const lines = (rest + part.value).split("\n");
    rest = lines.pop();
    yield* lines.map((line) => JSON.parse(line));
  }
}

function requestFields(exchange) {
  const turns = exchanges.slice(0, -1).flatMap((earlier) => [
    { role: "user", content: earlier.question },
    { role: "assistant", content: shownAnswer(earlier).text },
  ]);
  const replaced = shownAnswer(exchange);
  return { turns: JSON.stringify(turns), message: exchange.question, keep: keep?.checked ? "yes" : "", again: replaced ? "yes" : "", replaces: replaced?.id ?? "" };
}

// Writes an answer into `bubble`, and returns it. An answer that was stopped is returned as far as it got, or as null.
async function streamAnswer(exchange, bubble, signal) {
  let text = "";
  try {
    for await (const line of jsonLines(await post("words", requestFields(exchange), signal))) {
      if (line.error) throw new Error(line.error);
      if (line.message) return { text: line.text, html: line.message, id: line.id };
      if (line.waiting && !text) bubble.querySelector(".typing span").textContent = words[line.waiting] ?? "";
      if (!line.text) continue;
      text = line.text;
      following(() => (bubble.innerHTML = line.html));
    }
    throw new Error(words.ended);
  } catch (problem) {
    if (!signal.aborted) throw problem;
  }
  if (!text) return null;
  const message = copyOf("stopped");
  message.firstElementChild.replaceWith(bubble.cloneNode(true));
  return { text, html: message.outerHTML, id: "" };
}

// Answers the last question, for the first time or again.
async function answer() {
  const exchange = exchanges.at(-1), pending = copyOf("pending");
  talk.querySelector(".failed")?.remove();
  if (shownAnswer(exchange)) talk.lastElementChild.remove();
  talk.append(pending);
  scrollToEnd();
  setRunning(new AbortController());
  let failure = null;
  try {
    const written = await streamAnswer(exchange, pending.firstElementChild, running.signal);
    if (written) exchange.shown = exchange.answers.push(written) - 1;
  } catch (problem) {
    failure = copyOf("failed");
    failure.firstElementChild.textContent = problem.message;
  }
  setRunning(null);
  following(() => {
    pending.remove();
    if (shownAnswer(exchange)) talk.append(answerElement(exchange));
    if (failure) talk.append(failure);
  });
  if (!failure && !shownAnswer(exchange)) {
    input.value ||= exchange.question; // stopped before the first word
    dropUnanswered();
  }
  remember();
}

function setRunning(controller) {
  running = controller;
  send.hidden = Boolean(controller);
  stop.hidden = !controller;
}

function dropUnanswered() {
  talk.querySelector(".failed")?.remove();
  if (!exchanges.length || shownAnswer(exchanges.at(-1))) return;
  exchanges.pop();
  talk.lastElementChild.remove();
}

async function sendFeedback(message, fields) {
  try {
    await post("feedback", { id: shownAnswer(exchangeOf(message)).id, ...fields });
    return true;
  } catch (problem) {
    say(message, problem.message);
    return false;
  }
}

// A second click on a thumb takes it back.
async function rate(message, thumb) {
  const rated = shownAnswer(exchangeOf(message)), rating = rated.rating === thumb ? "none" : thumb;
  if (!(await sendFeedback(message, { rating }))) return;
  rated.rating = rating;
  remember();
  showRating(message, rating);
  message.querySelector("[data-field=comment]")?.remove();
  if (rating !== "none") say(message, words.thanks);
  if (rating === "down") openFeedback(message, "comment", "");
}

function openFeedback(message, field, text) {
  message.querySelector(".feedback")?.remove();
  const panel = message.appendChild(copyOf(`${field}-form`));
  panel.elements[field].value = text;
  panel.elements[field].focus({ preventScroll: true });
  panel.scrollIntoView({ block: "nearest" });
  panel.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (!(await sendFeedback(message, { [field]: panel.elements[field].value }))) return;
    panel.remove();
    say(message, words.thanks);
  });
}

function showVersion(message, step) {
  const exchange = exchangeOf(message);
  exchange.shown += step;
  const other = answerElement(exchange);
  message.replaceWith(other);
  other.querySelector(".versions button:enabled").focus();
  remember();
}

async function copy(message) {
  try {
    await navigator.clipboard.writeText(shownAnswer(exchangeOf(message)).text);
  } catch { // there is no clipboard API without HTTPS, as on an office network
    getSelection().selectAllChildren(message.firstElementChild);
    document.execCommand("copy");
    getSelection().removeAllRanges();
  }
  say(message, words.copied);
}

const ACTIONS = {
  copy,
  up: (message) => rate(message, "up"),
  down: (message) => rate(message, "down"),
  edit: (message) => openFeedback(message, "correction", shownAnswer(exchangeOf(message)).text),
  close: (message) => message.querySelector(".feedback").remove(),
  previous: (message) => showVersion(message, -1),
  next: (message) => showVersion(message, 1),
  again: () => running || answer(),
  retry: () => running || answer(),
};
talk.addEventListener("click", (event) => {
  const button = event.target.closest("[data-do]");
  if (button) ACTIONS[button.dataset.do](button.closest(".message"));
});

form.addEventListener("submit", (event) => {
  event.preventDefault();
  const question = input.value.trim();
  if (running || !question) return;
  dropUnanswered();
  exchanges.push({ question, answers: [], shown: 0 });
  talk.append(questionElement(exchanges.at(-1)));
  input.value = "";
  input.focus();
  answer();
});

// Enter also confirms a word in a Chinese input method. Safari reports that only by the key code.
input.addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing || event.keyCode === 229) return;
  event.preventDefault();
  if (input.value.trim()) form.requestSubmit();
});

stop.addEventListener("click", () => running?.abort());

function forgetConversation() {
  exchanges = [];
  remember();
}
document.getElementById("anew").addEventListener("click", forgetConversation);
document.getElementById("forget").addEventListener("submit", forgetConversation);

const privacy = document.querySelector(".privacy");
addEventListener("pointerdown", (event) => privacy.contains(event.target) || (privacy.open = false));
addEventListener("keydown", (event) => event.key === "Escape" && (privacy.open = false));

if (keep) {
  keep.checked = !localStorage.getItem(NOT_KEPT);
  keep.addEventListener("change", () => localStorage.setItem(NOT_KEPT, keep.checked ? "" : "yes"));
}

talk.replaceChildren(...exchanges.flatMap((exchange) => [questionElement(exchange), answerElement(exchange)]));
scrollToEnd();
