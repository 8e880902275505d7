// Returns each text on the page whose contrast to its background is below 4.5, the level AA of WCAG 2.
() => {
  const luminance = (colour) => {
    const [red, green, blue] = colour.match(/[\d.]+/g).map((part) => (part <= 10 ? part / 3294.6 : ((part / 255 + 0.055) / 1.055) ** 2.4));
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue + 0.05;
  };
  const background = (element) => {
    if (element instanceof SVGElement) return getComputedStyle(element.parentElement.querySelector("rect")).fill;
    const colour = getComputedStyle(element).backgroundColor;
    return colour === "rgba(0, 0, 0, 0)" ? background(element.parentElement) : colour;
  };
  const faint = (element) => {
    const ratio = luminance(getComputedStyle(element)[element instanceof SVGElement ? "fill" : "color"]) / luminance(background(element));
    return !(Math.max(ratio, 1 / ratio) >= 4.5);
  };
  const hasText = (element) => [...element.childNodes].some((child) => child.nodeValue?.trim());
  return [...document.querySelectorAll("#app :not(title)")].filter(hasText).filter(faint).map((element) => element.textContent);
}
