// Client-side search over SECTIONS from sections.js. The rest of the site works without JavaScript.

const HITS_MAX = 12;
const [home, search, field, hits, menu] = [".home", "search", "search input", ".hits", ".menu"].map((selector) =>
  document.querySelector(selector),
);

/** Returns 0 unless the section contains every word. Headings rank highest; design pages and the method list lowest. */
function score({ href, page, heading, text }, words) {
  const count = (within, word) => within.toLowerCase().split(word).length - 1;
  const scores = words.map((word) => 8 * count(heading, word) + 2 * count(page, word) + Math.log2(1 + count(text, word)));
  return scores.reduce((product, factor) => product * factor, /^(design|reference\/methods)/.test(href) ? 0.2 : 1);
}

function element(name, ...children) {
  const node = document.createElement(name);
  node.append(...children);
  return node;
}

function excerpt(text, word) {
  const start = text.toLowerCase().indexOf(word);
  if (start < 0) return [text.slice(0, 120)];
  const end = start + word.length;
  const before = start > 30 ? `…${text.slice(start - 30, start)}` : text.slice(0, start);
  return [before, element("mark", text.slice(start, end)), text.slice(end, end + 120)];
}

function hit({ href, page, heading, text }, word) {
  const title = element("b", page === heading ? page : `${page} › ${heading}`);
  const link = element("a", title, element("span", ...excerpt(text, word)));
  link.href = new URL(href, home.href);
  return link;
}

function find() {
  const words = field.value.toLowerCase().match(/\S+/g);
  if (!words) return hits.replaceChildren();
  const best = SECTIONS.map((section) => ({ section, points: score(section, words) }))
    .filter(({ points }) => points > 0)
    .sort((a, b) => b.points - a.points)
    .slice(0, HITS_MAX);
  hits.replaceChildren(...best.map(({ section }) => hit(section, words[0])));
  if (!best.length) hits.append(element("p", "No results."));
}

field.addEventListener("input", find);
search.addEventListener("keydown", (event) => {
  const stops = [field, ...hits.querySelectorAll("a")];
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (step) {
    event.preventDefault();
    stops[stops.indexOf(event.target) + step]?.focus();
  } else if (event.key === "Enter" && event.target === field) stops[1]?.click();
  else if (event.key === "Escape") hits.replaceChildren();
});
addEventListener("click", (event) => (event.target === field ? find() : hits.replaceChildren()));
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target === field) return;
  event.preventDefault();
  field.select();
});
search.hidden = false;
menu.scrollTop = (menu.querySelector("[aria-current]")?.offsetTop ?? 0) - menu.clientHeight / 2;
