// Makes judging quicker: keys, the next item loaded in advance, drafts, marked text, and no judgement lost where the connection breaks.
// Everything works without it, too.

const AT = document.documentElement.dataset.at; // where the addresses of the project begin
let form, opened; // the form on the screen, and since when it is there
let ahead = null; // the next page, loaded in advance, and until when its item is reserved
let saved = Promise.resolve(true); // whether the judgement before was saved
let saving = false, sent = false;
const FIELDS = "button, input, textarea";
let replaced = 0; // when another item took the place of the one before
const REACTION = 300; // milliseconds: what is pressed sooner was meant for the item before

// A form is sent once, however often somebody presses the key, and after what was judged before.
document.addEventListener("submit", (event) => {
  const { target, submitter } = event;
  const hasty = target === form && Date.now() < replaced + REACTION, early = saving && target !== form;
  if (hasty || sent || early) {
    event.preventDefault();
    event.stopImmediatePropagation();
  }
  if (hasty || sent) return;
  sent = true;
  if (!early) return;
  saved.then((fine) => {
    sent = false;
    if (fine) target.requestSubmit(submitter); // else "undo" would take back what was judged earlier
  });
}, true);

addEventListener("beforeunload", (event) => saving && event.preventDefault());

// The browser may bring an old page back as it was left.
addEventListener("pageshow", (event) => event.persisted && location.reload());

// The second click of a double click, or a key that is held down, would judge the next item, which nobody has read.
document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("button:not([type=button])")) event.preventDefault();
}, true);

document.addEventListener("keydown", (event) => {
  if (event.altKey || event.metaKey || event.isComposing) return;
  if (event.key === "Escape") return event.target.blur();
  if (event.key === "Enter" && !event.shiftKey && event.keyCode !== 229 && event.target.matches("[data-enter-sends]")) {
    event.preventDefault();
    return event.target.form.querySelector("button.main").click();
  }
  const writing = event.target.matches("textarea, select, input:not([type=radio], [type=checkbox])");
  if (writing && !event.ctrlKey) return;
  const key = (event.ctrlKey ? "ctrl+" : "") + event.key;
  const places = /^[0-9]$/.test(key) && event.target.closest?.(".places"), number = places && places.querySelectorAll("input")[key - 1];
  const wanted = !places && document.querySelector(`[data-key="${CSS.escape(key)}"], [data-key="${CSS.escape(key.toLowerCase())}"]`);
  const chosen = document.querySelector(`[data-choose="${CSS.escape(key.toLowerCase())}"]`);
  if (chosen) { // Enter sends it
    document.querySelector("dialog[open]")?.close();
    return chosen.focus();
  }
  const pressed = event.key === "Enter" && event.target.matches("button, a, summary");
  if (event.repeat && (wanted || number || pressed)) return event.preventDefault();
  if (pressed) return;
  // In a field that chooses, Enter would press the first button of the form, whatever it says.
  if (event.key === "Enter" && !wanted && event.target.form === form && event.target.matches("input")) event.preventDefault();
  if (!wanted && !number) return;
  event.preventDefault();
  (wanted || number).dispatchEvent(new Event("pointerdown", { bubbles: true }));
  (wanted || number).click();
  if (number) nextQuestion(number);
});

function nextQuestion(input) {
  const questions = [...document.querySelectorAll(".places")];
  const next = questions[questions.indexOf(input.closest(".places")) + 1];
  (next?.querySelector("input") ?? form.querySelector(".choices, button.main")).focus();
}

// On a phone the pages stand in a row that scrolls.
document.querySelector("nav [aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });

// A table that goes on beyond the edge is scrolled with the arrow keys, too.
for (const table of document.querySelectorAll(".scroll")) if (table.scrollWidth > table.clientWidth) table.tabIndex = 0;

// Who chooses a password on a phone can look at what they typed. It is sent hidden, or the browser would suggest it to the next person.
for (const field of document.querySelectorAll("[data-show]")) {
  const button = Object.assign(document.createElement("button"), { type: "button", className: "plain", textContent: field.dataset.show });
  const set = (type) => {
    field.type = type;
    button.textContent = type === "password" ? field.dataset.show : field.dataset.hide;
  };
  button.addEventListener("click", () => set(field.type === "password" ? "text" : "password"));
  field.form.addEventListener("submit", () => set("password"));
  field.closest("label").after(button);
}

dropOldDrafts();
prepare(document.getElementById("main"));
begin();
loadAhead();

// What a page needs once, before it is shown.
function prepare(main) {
  for (const summary of main.querySelectorAll(".other summary")) {
    summary.addEventListener("click", () => setTimeout(() => summary.parentElement.querySelector("input, textarea").focus()));
  }
  // What need not be answered can be left open again: a second click on a choice takes it back.
  for (const choice of main.querySelectorAll(".inline label:has([type=radio]:not([required]))")) {
    const input = choice.querySelector("input");
    let chosen = false;
    choice.addEventListener("pointerdown", () => (chosen = input.checked));
    input.addEventListener("click", () => {
      if (!chosen) return;
      input.checked = chosen = false;
      input.form.dispatchEvent(new Event("input", { bubbles: true }));
    });
  }
  const form = main.querySelector("#judgement");
  if (!form) return;
  keepDraft(main, form);
  offerCorrections(main);
  keepMarks(form);
  showTaken(main);
  // On a phone also short facts would push the buttons off the screen: the line that matters stays, and one touch opens them.
  if (matchMedia("(max-width: 40rem)").matches) main.querySelectorAll(".known[open]").forEach((facts) => (facts.open = false));
  zoomPictures(main);
  showEveryPicture(form);
  const trouble = form.querySelector(".actions").appendChild(document.createElement("p"));
  trouble.className = "error";
  trouble.setAttribute("role", "alert");
  form.addEventListener("submit", judge);
}

// What a page needs whenever it comes to the screen.
function begin() {
  const main = document.getElementById("main");
  form = document.getElementById("judgement");
  opened = Date.now();
  unlock(main);
  form?.dispatchEvent(new Event("shown"));
  const known = main.querySelector("details.known"); // on a phone it would push the answers away
  if (known?.offsetHeight > innerHeight / 3) known.open = false;
  // Of a long conversation the last turn is the one that is answered.
  const turn = main.querySelector(".prompt .turn:last-child");
  if (turn) turn.parentElement.scrollTop = turn.offsetTop - turn.parentElement.firstElementChild.offsetTop;
  main.querySelector(".places input, .writing textarea, #marked")?.focus({ preventScroll: true });
  if (main.querySelector("[data-again]")) setTimeout(lookAgain, 1000 * main.querySelector("[data-again]").dataset.again);
}

function unlock(main) {
  sent = false;
  main.querySelectorAll(FIELDS).forEach((field) => (field.disabled = false));
}

function show(main) {
  const before = document.getElementById("main"), version = (page) => page.querySelector("[name=guideline]")?.value;
  // The page was made before somebody judged by this guideline. They have read it now.
  if (main.querySelector(".guideline") && version(before) === version(main)) main.querySelector(".guideline").open = false;
  before.replaceWith(main);
  document.title = main.dataset.title;
  main.tabIndex = -1;
  main.focus({ preventScroll: true });
  scrollTo(0, 0);
  replaced = Date.now();
  begin();
}

// The main part of a page that the app sent; null where it is no page on which people judge.
function pageOf(text) {
  const page = new DOMParser().parseFromString(text, "text/html"), main = page.getElementById("main");
  if (!main?.querySelector("#judgement, #done")) return null;
  document.adoptNode(main);
  main.dataset.title = page.title;
  prepare(main);
  return main;
}

// The same for an address; null without a connection, too.
async function load(address) {
  try {
    const answer = await fetch(address);
    return answer.ok && !answer.redirected ? pageOf(await answer.text()) : null;
  } catch {
    return null;
  }
}

// Where an item is reserved for this page only for some time, it must be on the screen by then.
function inAdvance(main) {
  const fresh = main?.querySelector("#judgement")?.dataset.fresh;
  return fresh ? { main, until: Date.now() + 1000 * fresh } : null;
}

async function loadAhead() {
  const before = form;
  if (!before?.dataset.after) return;
  const main = await load(before.dataset.after);
  if (form === before && !sent) ahead = inAdvance(main);
}

// While others judge the last items, one may become free.
async function lookAgain() {
  const waiting = document.querySelector("[data-again]");
  if (!waiting) return;
  const main = document.hidden ? null : await load(`${AT}judge`);
  if (main && waiting.isConnected && !sent && !main.querySelector("[data-again]")) {
    show(main);
    return loadAhead();
  }
  setTimeout(lookAgain, 1000 * waiting.dataset.again);
}

async function judge(event) {
  event.preventDefault();
  const main = document.getElementById("main"), judged = form;
  judged.elements.seconds.value = ((Date.now() - opened) / 1000).toFixed(1);
  const data = new URLSearchParams(new FormData(judged, event.submitter));
  main.querySelectorAll(FIELDS).forEach((field) => (field.disabled = true)); // a later change would be lost
  if (!(await saved)) return; // the judgement before is on the screen again
  const next = ahead && Date.now() < ahead.until ? ahead : null;
  ahead = null;
  data.set("shown", next ? next.main.querySelector("#judgement").action.split("/").pop() : "");
  saving = true;
  saved = save(judged, data, main, next).then((fine) => {
    saving = false;
    if (!fine) saved = Promise.resolve(true); // only what was judged behind it waits in vain
    return fine;
  });
}

// The next item is on the screen while a judgement is being saved. Where the app refuses it, it comes back with the reason.
async function save(judged, data, main, next) {
  if (next) {
    next.main.querySelector(".progress").replaceChildren(...main.querySelector(".progress").cloneNode(true).childNodes);
    next.main.querySelector(".saved").textContent = judged.dataset.saving;
    show(next.main);
  }
  const { answer, text } = await send(judged, data);
  if (!answer.ok) {
    const page = new DOMParser().parseFromString(text, "text/html");
    ahead = next;
    if (next) show(main);
    else unlock(main);
    tell(page.querySelector("[role=alert] p")?.textContent ?? `${answer.status} ${answer.statusText}`);
    return false;
  }
  const page = pageOf(text);
  // Whoever has to sign in again finds the draft when they are back.
  if (new URL(answer.url).pathname !== `${AT}sign-in`) localStorage.removeItem(judged.dataset.draft);
  if (!page || location.pathname.startsWith(`${AT}mine/`)) { // a page of another address
    saving = false;
    location.assign(answer.redirected ? answer.url : `${AT}judge?saved=1`);
  } else if (next) {
    ahead = inAdvance(page);
    document.querySelector(".progress").replaceChildren(...page.querySelector(".progress").cloneNode(true).childNodes);
  } else {
    show(page);
    loadAhead();
  }
  return true;
}

// Sends until the app has answered. The form's key makes sure that a judgement which arrives twice counts once.
async function send(judged, data) {
  for (let wait = 500; ; wait = Math.min(2 * wait, 10000)) {
    try {
      const keepalive = `${data}`.length < 60000, signal = AbortSignal.timeout?.(60000); // older phones have none
      const answer = await fetch(judged.action, { method: "POST", body: data, keepalive, signal }), text = await answer.text();
      if (![502, 503, 504].includes(answer.status)) {
        tell("");
        return { answer, text }; // else a proxy says that the app is being restarted
      }
    } catch {} // there is no connection, or it broke in the middle of the answer
    tell(judged.dataset.retrying);
    await new Promise((resolve) => setTimeout(resolve, wait));
  }
}

function tell(trouble) {
  const place = document.querySelector(".actions .error");
  if (place) place.textContent = trouble;
}

// What is filled in stays until it is saved: after a reload, signing in again, or in another tab. The name says for which item, and which
// answer so far.
function keepDraft(main, form) {
  const draft = new URLSearchParams(localStorage.getItem(form.dataset.draft) ?? "");
  for (const field of draft.size ? main.querySelectorAll("[name]") : []) {
    const value = draft.get(field.name);
    if (field.type === "radio") field.checked = field.value === value; // none, where an answer was taken back
    else if (field.type === "checkbox") field.checked = value !== null;
    else if (field.name === "spans") field.dataset.spans = value || "[]";
    else if (value !== null) field.value = value;
    if (value && field.matches("details textarea")) field.closest("details").open = true; // nobody sends what they do not see
  }
  main.addEventListener("input", (event) => {
    if (event.target !== form && event.target.form !== form) return;
    const fields = new URLSearchParams(new FormData(form));
    for (const name of ["key", "seconds", "guideline"]) fields.delete(name);
    fields.set("draft-of", Date.now());
    localStorage.setItem(form.dataset.draft, fields);
  });
}

// A correction begins with the answer, unless somebody has changed it already.
function offerCorrections(main) {
  const field = main.querySelector("[name=correction]"); // while a page waits off the screen, its form does not know it
  const buttons = [...main.querySelectorAll("[data-answer]")];
  for (const button of buttons) {
    button.hidden = false;
    button.addEventListener("click", () => {
      field.closest("details").open = true;
      if (!field.value || buttons.some((other) => other.dataset.answer === field.value)) field.value = button.dataset.answer;
      field.focus();
    });
  }
}

function dropOldDrafts() {
  for (const name of Object.keys(localStorage).filter((name) => name.startsWith("draft-"))) {
    const written = new URLSearchParams(localStorage.getItem(name)).get("draft-of");
    if (written < Date.now() - 30 * 86400000) localStorage.removeItem(name);
  }
}

// What is wrong in a response: places in a text, or frames in a picture. `places` says how each is chosen, named and shown.
function keepMarks(form) {
  const place = form.querySelector("#marked");
  if (!place) return;
  const { chosen, name, sent, paint } = place.querySelector("img") ? framesIn(place) : placesIn(place);
  const field = form.elements.spans, markers = form.querySelectorAll(".marker");
  const lists = [...form.querySelectorAll(".mark textarea")].map((written) => {
    const list = document.createElement("ul");
    written.parentElement.replaceWith(written.previousElementSibling, list);
    return list;
  });
  let marks = JSON.parse(field.dataset.spans);
  const show = () => {
    field.value = JSON.stringify(marks.map(sent));
    markers.forEach((button, number) => {
      const mine = marks.filter((mark) => mark.category === button.dataset.category);
      lists[number].replaceChildren(...mine.map((mark) => entry(mark)));
      lists[number].parentElement.hidden = !mine.length;
      paint(`mark${number + 1}`, mine);
    });
  };
  const order = (mark) => Object.values(mark).filter((value) => typeof value === "number");
  const change = (changed) => {
    marks = changed.sort((one, other) => order(one).map((value, at) => value - order(other)[at]).find((gap) => gap) ?? 0);
    show();
    form.dispatchEvent(new Event("input", { bubbles: true }));
    place.focus({ preventScroll: true });
  };
  const entry = (mark) => {
    const item = document.createElement("li"), button = item.appendChild(document.createElement("button"));
    button.type = "button";
    button.className = "plain";
    button.textContent = "×";
    button.ariaLabel = `${form.querySelector(".marks").dataset.remove}: ${name(mark)}`;
    button.addEventListener("click", () => change(marks.filter((other) => other !== mark)));
    item.append(name(mark));
    return item;
  };
  for (const button of markers) {
    button.hidden = false;
    button.addEventListener("mousedown", (event) => event.preventDefault()); // or some browsers forget what is selected
    button.addEventListener("click", () => {
      const found = chosen();
      if (!found) return;
      const mark = { ...found, category: button.dataset.category };
      if (!marks.some((other) => Object.keys(mark).every((key) => mark[key] === other[key]))) change([...marks, mark]);
    });
  }
  form.addEventListener("shown", show);
}

// Places in a text are counted in characters as the server counts them: an emoji is one, though JavaScript has two for it.
function placesIn(text) {
  const characters = [...text.textContent], before = (units) => [...text.textContent.slice(0, units)].length;
  const name = (mark) => characters.slice(mark.start, mark.end).join("");
  text.addEventListener("keydown", chooseWords);
  return {
    name,
    sent: (mark) => ({ ...mark, text: name(mark) }),
    chosen: () => {
      const [from, to] = chosenPlace(text);
      return from < to && { start: before(from), end: before(to) };
    },
    paint: (style, marks) =>
      colour(style, text, marks.map((mark) => [mark.start, mark.end].map((end) => characters.slice(0, end).join("").length))),
  };
}

// Frames in a picture are shares of its width and height, so that they fit in any size.
function framesIn(picture) {
  const SIDES = ["left", "top", "width", "height"], frame = picture.appendChild(document.createElement("span"));
  let drawn = null, from = null;
  const put = (element, sides) => SIDES.forEach((side) => (element.style[side] = `${100 * sides[side]}%`));
  const draw = (sides) => {
    drawn = sides;
    frame.hidden = !sides;
    if (sides) put(frame, sides);
  };
  const within = (value, most = 1) => Math.min(most, Math.max(0, value)), exact = (value) => Math.round(1e4 * value) / 1e4;
  const place = (event) => {
    const box = picture.getBoundingClientRect();
    return [within((event.clientX - box.left) / box.width), within((event.clientY - box.top) / box.height)];
  };
  draw(null);
  picture.addEventListener("pointerdown", (event) => {
    from = place(event);
    picture.setPointerCapture(event.pointerId);
  });
  picture.addEventListener("pointermove", (event) => {
    if (!from) return;
    const to = place(event), [left, top] = [0, 1].map((at) => Math.min(from[at], to[at]));
    const [width, height] = [0, 1].map((at) => Math.abs(from[at] - to[at]));
    draw(width > 0.005 && height > 0.005 ? { left, top, width, height } : null);
  });
  for (const end of ["pointerup", "pointercancel"]) picture.addEventListener(end, () => (from = null));
  picture.addEventListener("keydown", (event) => {
    const [across, down] = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[event.key] ?? [0, 0];
    if (!across && !down) return;
    event.preventDefault();
    const { left, top, width, height } = drawn ?? { left: 0.4, top: 0.4, width: 0.2, height: 0.2 }, step = 0.02;
    if (!drawn) draw({ left, top, width, height });
    else if (event.shiftKey) {
      const larger = (size, by, start) => Math.max(step, within(size + step * by, 1 - start));
      draw({ left, top, width: larger(width, across, left), height: larger(height, down, top) });
    } else draw({ left: within(left + step * across, 1 - width), top: within(top + step * down, 1 - height), width, height });
  });
  return {
    name: (mark) => SIDES.map((side) => `${Math.round(100 * mark[side])}%`).join(" "),
    sent: (mark) => mark,
    chosen: () => {
      const found = drawn && Object.fromEntries(SIDES.map((side) => [side, exact(drawn[side])]));
      draw(null);
      return found;
    },
    paint: (style, marks) => {
      picture.querySelectorAll(`.${style}`).forEach((old) => old.remove());
      for (const mark of marks) {
        const box = picture.appendChild(document.createElement("span"));
        box.className = style;
        put(box, mark);
      }
    },
  };
}

// First and last place of what is selected in the text, without white space at its ends.
function chosenPlace(text) {
  const selection = getSelection(), all = document.createRange();
  all.selectNodeContents(text);
  if (!selection.rangeCount || !selection.getRangeAt(0).intersectsNode(text)) return [0, 0];
  const chosen = selection.getRangeAt(0).cloneRange();
  if (chosen.compareBoundaryPoints(Range.START_TO_START, all) < 0) chosen.setStart(text, 0);
  if (chosen.compareBoundaryPoints(Range.END_TO_END, all) > 0) chosen.setEnd(text, text.childNodes.length);
  const words = chosen.toString();
  all.setEnd(chosen.startContainer, chosen.startOffset);
  const start = all.toString().length + words.length - words.trimStart().length;
  return [start, start + words.trim().length];
}

// Arrow keys choose the next word or the one before, with Shift they add it.
function chooseWords(event) {
  const way = { ArrowRight: "forward", ArrowLeft: "backward" }[event.key];
  if (!way) return;
  event.preventDefault();
  const chosen = getSelection();
  if (!event.currentTarget.contains(chosen.focusNode)) chosen.collapse(event.currentTarget, 0);
  else if (!event.shiftKey && !chosen.isCollapsed) way === "forward" ? chosen.collapseToEnd() : chosen.collapseToStart();
  chosen.modify("extend", way, "word");
}

// Colours places of the text, where the browser can.
function colour(name, text, places) {
  if (!CSS.highlights || !text.firstChild) return;
  const ranges = places.map(([start, end]) => {
    const range = document.createRange();
    range.setStart(text.firstChild, start);
    range.setEnd(text.firstChild, end);
    return range;
  });
  CSS.highlights.set(name, new Highlight(...ranges));
}

// The words that an answer took from what the team knows are marked in both, while somebody looks at the answer.
function showTaken(main) {
  for (const answer of main.querySelectorAll("[data-taken]")) {
    const texts = [...main.querySelectorAll(".known .text"), answer.querySelector(".text")], runs = JSON.parse(answer.dataset.taken);
    const look = () => CSS.highlights?.set("taken", new Highlight(...texts.flatMap((text) => runs.flatMap((run) => rangesOf(run, text)))));
    for (const event of ["pointerenter", "focusin"]) answer.addEventListener(event, look);
  }
}

// Where these words stand in an element, whatever signs are between them.
function rangesOf(words, element) {
  const nodes = [], walker = document.createTreeWalker(element, NodeFilter.SHOW_TEXT);
  let text = "";
  while (walker.nextNode()) {
    nodes.push({ node: walker.currentNode, start: text.length });
    text += walker.currentNode.data;
  }
  const place = (at) => {
    const { node, start } = nodes.findLast((one) => one.start <= at);
    return [node, at - start];
  };
  const sign = "[\\u3040-\\u30ff\\u3400-\\u9fff]", letter = `(?!${sign})[\\p{L}\\p{N}]`; // in Chinese each sign is a word, without spaces
  const plain = words.split(" ").map((word) => word.replaceAll(".", "\\.")).join("[^\\p{L}\\p{N}]*");
  const found = new RegExp(`(?:(?=${sign})|(?<!${letter}))${plain}(?:(?<=${sign})|(?!${letter}))`, "giu");
  return [...text.matchAll(found)].map((match) => {
    const range = document.createRange();
    range.setStart(...place(match.index));
    range.setEnd(...place(match.index + match[0].length - 1));
    range.setEnd(range.endContainer, range.endOffset + 1);
    return range;
  });
}

// On a phone pictures lie in a row that is swiped. A vote before the last one was on the screen brings it there instead.
function showEveryPicture(form) {
  const row = form.querySelector(".responses:has(.picture)");
  if (!row) return;
  let seen = false;
  const look = () => (seen ||= row.scrollWidth - row.clientWidth - row.scrollLeft < row.clientWidth / 4);
  row.addEventListener("scroll", look);
  form.querySelector(".actions").addEventListener("click", (event) => {
    if (!event.isTrusted || !event.target.closest("button") || look()) return;
    event.preventDefault();
    row.scrollBy({ left: row.clientWidth, behavior: "smooth" });
  });
}

// A picture fills the window, and from near the place that was touched. Going on to the next one keeps that place, so that small differences
// are seen. The keys to judge work here, too.
function zoomPictures(main) {
  const links = [...main.querySelectorAll("a.picture")], zoom = main.querySelector("#zoom");
  if (!links.length) return;
  const view = zoom.querySelector(".view"), image = view.appendChild(new Image()), label = zoom.querySelector("b");
  let shown = 0;
  const show = (number) => {
    shown = (number + links.length) % links.length;
    const small = links[shown].querySelector("img");
    image.src = small.src;
    image.alt = small.alt;
    label.textContent = links[shown].closest(".response")?.querySelector("h2").textContent ?? "";
  };
  links.forEach((link, number) => link.addEventListener("click", (event) => {
    event.preventDefault();
    view.classList.remove("near");
    show(number);
    zoom.showModal();
  }));
  for (const button of zoom.querySelectorAll("[value]")) {
    button.hidden = links.length < 2;
    button.addEventListener("click", () => show(shown + Number(button.value)));
  }
  zoom.addEventListener("keydown", (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!step) return;
    event.preventDefault();
    show(shown + step);
  });
  image.addEventListener("click", (event) => {
    const box = image.getBoundingClientRect(), x = (event.clientX - box.left) / box.width, y = (event.clientY - box.top) / box.height;
    if (view.classList.toggle("near")) view.scrollTo(x * view.scrollWidth - view.clientWidth / 2, y * view.scrollHeight - view.clientHeight / 2);
  });
}
