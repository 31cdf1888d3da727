// The suggested models and the estimate follow the form. Without this script a button asks for them again.
const form = document.querySelector("#train"), { at } = document.documentElement.dataset;
function follow(part, address) {
  let newest = 0, shown = "";
  return async function ask() {
    const mine = ++newest;
    const repeat = () => mine === newest && ask();
    try {
      const answer = await fetch(`${address}?${new URLSearchParams(new FormData(form))}`);
      const text = await answer.text();
      if (mine !== newest || !answer.ok) return;
      if (text !== shown) part.innerHTML = shown = text;
      if (part.querySelector("[data-pending]")) setTimeout(repeat, 2500);
    } catch {
      setTimeout(repeat, 2500);
    }
  };
}
if (form) {
  const button = form.querySelector("button.main"), suggested = form.querySelector("#suggested");
  const estimate = follow(form.querySelector("#estimate"), `${at}train/estimate`), suggest = suggested && follow(suggested, `${at}train/models`);
  const ask = async () => {
    await suggest?.();
    if (!form.model.value) form.model.value = suggested.querySelector("input").value; // the chosen one is not suggested any more
    estimate();
  };
  form.addEventListener("change", ask);
  form.other.addEventListener("input", () => (form.model.value = "other"));
  form.addEventListener("submit", () => setTimeout(() => (button.disabled = true))); // a second click would start a second training
  addEventListener("pageshow", () => (button.disabled = false));
  ask();
}
