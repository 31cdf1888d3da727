// Makes beginning quicker: files are sent as soon as they are chosen or dropped, and the preview follows each choice. All works without it, too.

const send = document.getElementById("send");
const check = document.getElementById("check");

if (send) {
  const input = send.elements.files, trouble = send.querySelector("[role=alert]");
  const go = () => {
    const size = [...input.files].reduce((sum, file) => sum + file.size, 0);
    trouble.textContent = size > send.dataset.largest ? send.dataset.tooLarge : "";
    if (!input.files.length || trouble.textContent) return (input.value = "");
    const button = send.querySelector(".main");
    button.textContent = send.dataset.busy;
    button.ariaBusy = "true";
    send.requestSubmit();
  };
  input.addEventListener("change", go);
  send.querySelector("[data-pick]")?.addEventListener("click", (event) => {
    event.preventDefault();
    input.click();
  });
  for (const name of ["dragover", "dragleave", "drop"]) {
    addEventListener(name, (event) => {
      if (!event.dataTransfer?.types.includes("Files")) return;
      event.preventDefault();
      document.body.classList.toggle("dragging", name === "dragover");
      if (name !== "drop") return;
      input.files = event.dataTransfer.files;
      go();
    });
  }
}

// A file that takes the place of another one is sent as soon as it is chosen.
for (const input of document.querySelectorAll("[data-now]")) {
  input.addEventListener("change", () => {
    if (!input.files.length) return;
    input.parentElement.ariaBusy = "true";
    input.form.requestSubmit();
  });
}

// Shows the page as it is with what was chosen. What somebody is typing stays: only the parts that follow from it are replaced.
if (check) {
  let latest = 0;
  const look = async (submitter) => {
    const mine = ++latest, data = new URLSearchParams(new FormData(check, submitter));
    if (!submitter) data.set("action", "look");
    const parts = [...check.querySelectorAll("[data-live]")];
    parts.forEach((part) => (part.ariaBusy = "true"));
    const answer = await fetch(check.getAttribute("action"), { method: "POST", body: data }).catch(() => null);
    if (!answer) return parts.forEach((part) => (part.ariaBusy = "false")); // no connection: the next choice asks again
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    if (mine !== latest) return;
    if (!page.getElementById("check")) return location.assign(answer.url);
    const { name, value } = document.activeElement;
    if (parts.length !== page.querySelectorAll("[data-live]").length) return location.reload();
    for (const part of parts) part.replaceWith(page.querySelector(`[data-live="${part.dataset.live}"]`));
    if (!name || document.activeElement.name) return;
    const same = [...check.elements].filter((one) => one.name === name);  // several: radio buttons
    (same.find((one) => one.value === value) ?? same[0])?.focus({ preventScroll: true });
  };
  check.addEventListener("change", (event) => {
    if (event.target.matches("select, [type=checkbox], [type=radio], [name=attributes], [name=categories], [name=lowest], [name=highest]")) look();
  });
  check.addEventListener("submit", (event) => (event.submitter.ariaBusy = "true"));
  check.addEventListener("click", (event) => {
    if (!event.target.closest("label, a, button")) event.target.closest("tr")?.querySelector("[name=heading]")?.click();
    if (event.target.name !== "use") return;
    event.preventDefault();
    look(event.target);
  });
}

// A guideline is shown below its field as annotators will see it.
for (const field of document.querySelectorAll("[data-preview]")) {
  let timer;
  field.addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(async () => {
      const text = field.value;
      const answer = await fetch(`${document.documentElement.dataset.at}markdown`, { method: "POST", body: new URLSearchParams({ text }) });
      const shown = await answer.text();
      if (answer.ok && text === field.value) document.getElementById(field.dataset.preview).innerHTML = shown;
    }, 300);
  });
}
