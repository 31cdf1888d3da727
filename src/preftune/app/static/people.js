// Buttons that copy links and codes. Without this script the fields can be selected.

async function copy(text, field) {
  try {
    await navigator.clipboard.writeText(text);
  } catch { // browsers offer the clipboard to sites with HTTPS only
    const area = document.body.appendChild(Object.assign(document.createElement("textarea"), { value: text }));
    area.select();
    document.execCommand("copy");
    area.remove();
  }
  field?.select();
}

function addButton(place, { copy: name, copied }, text, field) {
  const button = Object.assign(document.createElement("button"), { type: "button", textContent: name });
  button.addEventListener("click", async () => {
    await copy(text(), field);
    button.textContent = copied;
    setTimeout(() => (button.textContent = name), 2000);
  });
  place.append(button);
}

for (const field of document.querySelectorAll("[data-copy]")) {
  addButton(field.closest("li"), field.dataset, () => field.value, field);
  field.addEventListener("focus", () => field.select());
}

for (const list of document.querySelectorAll("[data-copy-all]")) {
  const fields = [...list.querySelectorAll("[data-copy]")];
  const lines = () => fields.map((field) => `${field.labels[0].firstChild.textContent.trim()}\t${field.value}`).join("\n");
  if (fields.length > 1) addButton(list, { copy: list.dataset.copyAll, copied: list.dataset.copied }, lines);
}
