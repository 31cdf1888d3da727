// Shows a curve's value at the pointer, at a touch, or at the arrow keys. The page replaces its curves while a run goes
// on, so the listeners are on the document, and the marker is outside the replaced part.
const marker = Object.assign(document.createElement("div"), { className: "curve-marker", hidden: true });
const label = marker.appendChild(document.createElement("output"));
document.body.append(marker);
let shown = 0;

function show(plot, choose) {
  const points = JSON.parse(plot.dataset.points), box = plot.getBoundingClientRect();
  shown = Math.max(0, Math.min(points.length - 1, choose(points, box)));
  const [x, y, text] = points[shown];
  label.textContent = text;
  marker.hidden = false;
  marker.style.left = `${scrollX + box.left + (box.width * x) / 100}px`;
  marker.style.top = `${scrollY + box.top + (box.height * y) / 100}px`;
  label.style.translate = `${-x}%`; // it stays within the plot
}

function follow(event) {
  const plot = event.target.closest?.(".curve .plot");
  if (!plot) return (marker.hidden = true);
  show(plot, (points, box) => {
    const distances = points.map(([x]) => Math.abs(box.left + (box.width * x) / 100 - event.clientX));
    return distances.indexOf(Math.min(...distances));
  });
}

document.addEventListener("pointermove", follow);
document.addEventListener("pointerdown", follow);
document.addEventListener("focusout", ({ target }) => target.matches(".curve .plot") && (marker.hidden = true));
document.addEventListener("focusin", ({ target }) => target.matches(".curve .plot:focus-visible") && show(target, () => Infinity));
document.addEventListener("keydown", (event) => {
  const step = { ArrowLeft: -1, ArrowRight: 1, Home: -Infinity, End: Infinity }[event.key];
  if (!step || !event.target.matches(".curve .plot")) return;
  event.preventDefault();
  show(event.target, () => shown + step);
});
