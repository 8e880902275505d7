// The rules in force, and the revisions before them.
import { html } from "../vendor/preact.js";
import { useFeed } from "../api.js";
import { date, href } from "../format.js";
import { Fresh } from "../freshness.js";
import { Card, Head, badge, note, waiting } from "../parts.js";

const DIFF_CLASSES = { "+": "added", "-": "removed", "@": "plain" };
const classOf = (line) => (/^\s*#/.test(line) ? "plain" : /^\s*\[/.test(line) ? "table" : "");
const listing = (lines, classify) => html`<pre class="lines" tabindex="0">${lines.map((line) => html`<span class=${classify(line)}>${line}${"\n"}</span>`)}</pre>`;

function Revisions({ revisions, wanted }) {
  if (!revisions.length) return html`<${Card} title="No rules yet">${note("Write a `rules.toml`, and apply it: meshfold rules apply rules.toml")}<//>`;
  const chosen = wanted ? revisions.find(({ rules }) => String(rules.revision) === wanted) : revisions[0];
  const item = (change, place) => html`
    <a href=${href("rules", change.rules.revision)} aria-current=${change === chosen ? "page" : undefined}>
      <span><b>Revision ${change.rules.revision}</b> ${place === 0 && badge("in force", "good")}</span>
      <span>${date(change.rules.applied_ms)}</span>
      <span>by ${change.rules.applied_by}</span>
    </a>`;
  const number = chosen?.rules.revision;
  return html`
    <div class="master">
      <${Card} title="Revisions"><nav class="list" aria-label="Revisions">${revisions.map(item)}</nav><//>
      <div class="detail">
        ${chosen ? html`
          <${Card} title="Changes in revision ${number}">
            ${chosen.diff ? listing(chosen.diff, (line) => DIFF_CLASSES[line[0]]) : note("The revision before it is no longer kept.")}
          <//>
          <${Card} title="The rules of revision ${number}" aside=${html`<code>meshfold rules export --revision ${number}</code>`}>
            ${listing(chosen.rules.text.trimEnd().split("\n"), classOf)}
          <//>` : html`<${Card} title="Revision ${wanted}">${note("The mesh does not have this revision.")}<//>`}
      </div>
    </div>`;
}

export function RulesView({ subject }) {
  const feed = useFeed("rules");
  return html`
    <${Head} title="Rules" about="The current rules and their revision history." />
    ${feed.data ? html`<${Fresh} of=${feed}><${Revisions} revisions=${feed.data.revisions} wanted=${subject} /><//>` : html`<${Card} title="Revisions">${waiting(feed)}<//>`}`;
}
