// The frame of the page. The URL is #/VIEW/SUBJECT?QUERY.
import { html, render, useEffect, useErrorBoundary } from "./vendor/preact.js";
import { login, useClock, useFeed } from "./api.js";
import { prose } from "./format.js";
import { Fresh, outageOf, secondsSince } from "./freshness.js";
import { meshOf } from "./model.js";
import { Head, Icon, badge, problem, waiting } from "./parts.js";
import { reconnect } from "./stream.js";
import { AccessView } from "./views/access.js";
import { ConsumerView } from "./views/consumer.js";
import { ConsumersView } from "./views/consumers.js";
import { HealthView } from "./views/health.js";
import { HistoryView } from "./views/history.js";
import { MapView } from "./views/map.js";
import { ProblemsView } from "./views/problems.js";
import { LiveView, RouteView } from "./views/route.js";
import { RoutesView } from "./views/routes.js";
import { RulesView } from "./views/rules.js";
import { SitesView } from "./views/sites.js";
import { WhyView } from "./views/why.js";

const MENU = {
  map: MapView, consumers: ConsumersView, routes: RoutesView, problems: ProblemsView, why: WhyView,
  sites: SitesView, rules: RulesView, access: AccessView, health: HealthView,
};
const VIEWS = { ...MENU, consumer: ConsumerView, route: RouteView, live: LiveView, history: HistoryView };
/** The item of the menu to which each of the other views belongs. */
const PARENTS = { consumer: "consumers", route: "routes", live: "routes", history: "routes" };
const LOCKED = "Open the newest link that `meshfold ui` printed. Each link works once.";
const root = document.documentElement;
const focusMain = () => document.querySelector("main").focus({ preventScroll: true });
let visits = 0;

function switchTheme() {
  const dark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  root.dataset.theme = dark ? "light" : "dark";
  localStorage.setItem("theme", root.dataset.theme);
}

function View({ view, subject, mesh }) {
  const [error] = useErrorBoundary((error) => console.error(error));
  if (error) return problem(`This view cannot display the responses of the nodes: ${error}`);
  return html`<${VIEWS[view]} mesh=${mesh} subject=${subject} />`;
}

function App({ view, subject }) {
  const feed = useFeed("mesh");
  useClock();
  // The login link is opened next, in this window or another one.
  useEffect(() => void (feed.locked && localStorage.setItem("wanted", location.hash)), [feed.locked, visits]);
  if (feed.locked) return html`<main class="locked" tabindex="-1"><${Head} title="This console is locked" about=${prose(LOCKED)} /></main>`;
  const mesh = feed.data?.mesh && meshOf(feed.data, secondsSince(feed.at), outageOf(feed));
  const item = (name) => html`
    <a href="#/${name}" aria-current=${name === (PARENTS[view] ?? view) ? "page" : undefined}>
      <${Icon} name=${name} />${name[0].toUpperCase() + name.slice(1)}
      ${name === "problems" && mesh?.problems.length > 0 && badge(mesh.problems.length, "bad")}
    </a>`;
  return html`
    <button class="skip" onClick=${focusMain}>Skip to the content</button>
    <header class="bar">
      <span class="brand"><img src="logo.svg" alt="" />Meshfold</span>
      <nav aria-label="Views">${Object.keys(MENU).map(item)}</nav>
      <span class="who">${mesh && `${mesh.user} in ${mesh.name}${mesh.administers ? "" : ", read-only"}`}</span>
      <button aria-label="Switch between dark and light" onClick=${switchTheme}><${Icon} name="theme" /></button>
    </header>
    <main tabindex="-1">${mesh ? html`<${Fresh} of=${mesh.outage}><${View} key=${visits} view=${view} subject=${subject} mesh=${mesh} /><//>` : waiting(feed)}</main>`;
}

async function show() {
  const [, name, ...rest] = location.hash.split("?")[0].split("/");
  const subject = new URLSearchParams(`of=${rest.join("/")}`).get("of");
  if (name === "login") {
    const wanted = localStorage.getItem("wanted");
    history.replaceState(null, "", /^#\/(?!login)/.test(wanted) ? wanted : "#/map");
    await login(subject);
    localStorage.removeItem("wanted");
    reconnect();
    return show();
  }
  const view = Object.hasOwn(VIEWS, name) ? name : "map";
  document.title = `${subject || view} · Meshfold`;
  visits += 1;
  render(html`<${App} view=${view} subject=${subject} />`, document.getElementById("app"));
}

root.dataset.theme = localStorage.getItem("theme") ?? "";
addEventListener("storage", ({ key }) => key === "key" && reconnect());
addEventListener("hashchange", () => show().then(focusMain));
show();
