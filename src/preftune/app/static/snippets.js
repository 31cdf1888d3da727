// A button that copies each code snippet. Without this script, the text can be selected.

for (const snippet of document.querySelectorAll(".snippet")) {
  const code = snippet.querySelector("pre");
  const button = Object.assign(document.createElement("button"), { type: "button", textContent: snippet.dataset.label });
  button.addEventListener("click", async () => {
    try {
      await navigator.clipboard.writeText(code.textContent);
    } catch { // browsers offer the clipboard to sites with HTTPS only
      getSelection().selectAllChildren(code);
      document.execCommand("copy");
    }
    button.textContent = snippet.dataset.done;
    setTimeout(() => (button.textContent = snippet.dataset.label), 2000);
  });
  snippet.append(button);
}
