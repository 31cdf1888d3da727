// Selecting in the inbox: all at once, a range with Shift, and whatever is being corrected. The form works without this, too.
const form = document.getElementById("review");
document.querySelector(".inbox nav [aria-current]").scrollIntoView({ block: "nearest", inline: "center" });

if (form) {
  const all = document.getElementById("all"), boxes = [...form.querySelectorAll("[name=id]")];
  const label = form.querySelector("[data-selected]"), total = label.textContent;
  const fieldOf = (element) => element.closest("li").querySelector("textarea");
  let anchor = 0;

  const update = () => {
    const count = boxes.filter((box) => box.checked).length;
    all.checked = count === boxes.length;
    all.indeterminate = count > 0 && !all.checked;
    label.textContent = count ? label.dataset.selected.replace("#", count) : total;
    for (const button of form.querySelectorAll(".bulk button")) button.disabled = !count;
  };

  all.hidden = false;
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
