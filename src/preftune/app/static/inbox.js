// The inbox. Selecting: all at once, a range with Shift, and whatever is being corrected. The form works without this, too.
const form = document.getElementById("review");
document.querySelector(".inbox nav [aria-current]").scrollIntoView({ block: "nearest", inline: "center" });

if (form) {
  const all = document.getElementById("all"), boxes = [...form.querySelectorAll("[name=id]")];
  const label = form.querySelector("[data-selected]"), total = label.textContent;
  const fieldOf = (element) => element.closest("li").querySelector("textarea");
  const everything = document.getElementById("everything"), otherPages = everything?.querySelector("input");
  let anchor = 0;

  const update = () => {
    const count = boxes.filter((box) => box.checked).length;
    all.checked = count === boxes.length;
    all.indeterminate = count > 0 && !all.checked;
    label.textContent = count ? label.dataset.selected.replace("#", count) : total;
    for (const button of form.querySelectorAll(".bulk button")) button.disabled = !count;
    if (!everything) return;
    everything.hidden = !all.checked;
    otherPages.checked &&= all.checked;
    if (!otherPages.checked) return;
    label.textContent = label.dataset.selected.replace("#", everything.dataset.total);
    form.querySelector(".bulk [value=correct]").disabled = true; // corrections are written one by one
  };

  all.hidden = false;
  otherPages?.addEventListener("change", update);
  all.addEventListener("change", () => {
    for (const box of boxes) box.checked = all.checked;
    update();
  });
  boxes.forEach((box, index) => box.addEventListener("click", (event) => {
    if (event.shiftKey) for (const other of boxes.slice(Math.min(anchor, index), Math.max(anchor, index) + 1)) other.checked = box.checked;
    anchor = index;
    update();
  }));
  form.addEventListener("input", ({ target }) => {
    if (!target.matches("textarea")) return;
    target.setCustomValidity("");
    target.closest("li").querySelector("[name=id]").checked = Boolean(target.value.trim());
    update();
  });

  // Correcting opens the fields that are still empty, instead of leaving the page.
  form.addEventListener("click", (event) => {
    const button = event.target.closest("button[value^=correct]");
    if (!button) return;
    const fields = button.closest("li") ? [fieldOf(button)] : boxes.filter((box) => box.checked).map(fieldOf);
    const empty = fields.filter((field) => !field.value.trim());
    if (!empty.length) return;
    event.preventDefault();
    for (const field of empty) field.closest("details").open = true;
    empty[0].setCustomValidity(form.dataset.empty);
    empty[0].reportValidity();
  });
  form.noValidate = true; // a field that was left empty must not block discarding

  // Saving one answer reloads the page. What is typed into the others comes back.
  for (const field of form.querySelectorAll("textarea")) {
    const key = `inbox-${document.documentElement.dataset.at}${field.name}`, draft = sessionStorage.getItem(key);
    if (draft && draft.trim() !== field.value.trim()) {
      field.value = draft;
      field.closest("details").open = true;
    }
    field.addEventListener("input", () => sessionStorage.setItem(key, field.value));
  }
  update();
}

// The keyboard works on the conversation that has the focus, or on the selected ones.
if (form) {
  const rows = [...form.querySelectorAll(".conversations > li")], place = `inbox-place-${document.documentElement.dataset.at}`;
  const focused = () => document.activeElement.closest(".conversations > li");
  const focus = (index) => {
    const row = rows[Math.max(0, Math.min(rows.length - 1, index))];
    row.focus({ preventScroll: true });
    row.scrollIntoView({ block: "nearest" });
  };
  const review = (action) => () => {
    const scope = form.querySelector("[name=id]:checked") ? form.querySelector(".bulk") : focused();
    scope?.querySelector(`button[value^=${action}]`)?.click();
  };
  const write = () => {
    const field = focused()?.querySelector("textarea");
    if (!field) return;
    field.closest("details").open = true;
    field.focus();
  };
  const keys = {
    j: () => focus(rows.indexOf(focused()) + 1),
    k: () => focus(rows.indexOf(focused()) - 1),
    x: () => focused()?.querySelector("[name=id]").click(),
    a: () => document.getElementById("all").click(),
    e: review("keep"),
    d: review("discard"),
    s: review("send"),
    r: review("reopen"),
    c: write,
    "/": () => document.querySelector("[name=search]").select(),
  };
  // Listens before the script of all pages, whose Escape takes the focus away.
  addEventListener("keydown", (event) => {
    if (event.isComposing) return;
    const row = focused(), isModified = event.ctrlKey || event.metaKey;
    if (event.target.matches("textarea") && row) {
      if (event.key === "Enter" && isModified) row.querySelector("button[value^=correct]").click();
      if (event.key === "Escape") setTimeout(() => row.focus());
    }
    const isWriting = event.target.matches("textarea, select, input:not([type=checkbox])"), key = event.key.toLowerCase();
    if (isWriting || isModified || event.altKey || !keys[key]) return;
    event.preventDefault();
    if (!isSending && (!event.repeat || "jk".includes(key))) keys[key]();
  }, true);

  // After an action the page loads again, and work continues with the next conversation.
  let isSending = false;
  addEventListener("pageshow", () => (isSending = false));
  form.addEventListener("submit", ({ submitter }) => {
    isSending = true;
    const row = submitter?.closest(".conversations > li");
    if (row) sessionStorage.setItem(place, JSON.stringify([row.id, rows.indexOf(row)]));
  });
  const [id, index] = JSON.parse(sessionStorage.getItem(place)) ?? [];
  sessionStorage.removeItem(place);
  if (id) focus(rows[index]?.id === id ? index + 1 : index);

  // A long answer is cut, and opens with a click.
  for (const answer of form.querySelectorAll(".given")) {
    if (answer.scrollHeight <= answer.clientHeight + 1) continue;
    const more = Object.assign(document.createElement("button"), { type: "button", className: "plain more", textContent: form.dataset.more });
    more.addEventListener("click", () => {
      answer.classList.replace("cut", "whole");
      more.closest("li").focus({ preventScroll: true });
      more.remove();
    });
    answer.classList.add("cut");
    answer.after(more);
  }
}

// Filters apply when they change. A date changes while it is being typed, so it waits for the button.
document.querySelector(".find select")?.addEventListener("change", ({ target }) => target.form.requestSubmit());

// The topics appear when they are ready, without disturbing the work on the list.
async function awaitTopics() {
  const shown = document.querySelector("#topics[data-active]");
  if (!shown) return;
  try {
    const page = new DOMParser().parseFromString(await (await fetch(location.href)).text(), "text/html");
    const topics = page.querySelector("#topics:not([data-active])");
    if (topics) shown.replaceWith(Object.assign(topics, { open: true }));
  } catch {
    // the server is away for a moment
  }
  setTimeout(awaitTopics, 2500);
}
setTimeout(awaitTopics, 2500);
