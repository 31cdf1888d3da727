// Buttons that print the page and save a chart as a picture, drawn by the browser with the reader's fonts.

const SCALE = 3;

async function picture(chart) {
  const copy = chart.cloneNode(true), { width, height } = chart.viewBox.baseVal;
  copy.setAttribute("width", width * SCALE);
  copy.setAttribute("height", height * SCALE);
  const address = URL.createObjectURL(new Blob([new XMLSerializer().serializeToString(copy)], { type: "image/svg+xml" }));
  const image = new Image();
  image.src = address;
  await image.decode();
  const canvas = Object.assign(document.createElement("canvas"), { width: width * SCALE, height: height * SCALE });
  canvas.getContext("2d").drawImage(image, 0, 0);
  URL.revokeObjectURL(address);
  return canvas.toDataURL("image/png");
}

for (const button of document.querySelectorAll("[data-print]")) {
  button.hidden = false;
  button.addEventListener("click", () => print());
}

for (const button of document.querySelectorAll("[data-picture]")) {
  const chart = button.closest(".card").querySelector(".figure");
  button.hidden = !chart;
  button.addEventListener("click", async () => {
    Object.assign(document.createElement("a"), { href: await picture(chart), download: button.dataset.picture }).click();
  });
}
