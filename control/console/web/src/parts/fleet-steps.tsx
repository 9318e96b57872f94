// The buttons that steer a fleet or one of its sites.

import { type Api, api, idempotent, parts } from "../api/client";
import { counted, some, words } from "../text";
import { Action } from "./action";

type Props = { fleet: Api["Fleet"] };

const steer = ({ name }: Api["Fleet"], body: Api["FleetRequest"]) =>
  api.POST("/v1/fleets/{namespace}/{name}/rollout", { params: { path: parts(name) }, headers: idempotent(), body });

function effectOfPromotion({ phase, revision, revisions, wave, waves }: Api["Fleet"]): string {
  const isJudged = revisions.find((it) => it.revision === revision)?.verdicts.some((it) => it.wave === wave);
  const next = wave === waves ? "the rollout finishes" : "the next wave begins";
  const effect = isJudged ? `wave ${wave} ends, and ${next}` : `wave ${wave} passes without a verdict, and ${next}`;
  return phase === "progressing"
    ? `Then ${effect}.`
    : `If you have paused the rollout, it resumes. Otherwise ${effect}.`;
}

export function FleetSteps({ fleet }: Props) {
  const step = (verb: string, action: Api["FleetAction"], effect: string) => (
    <Action
      key={action}
      verb={verb}
      subject={fleet.name}
      destroys={action === "prune"}
      run={() => steer(fleet, { action })}
    >
      <p>{effect}</p>
    </Action>
  );
  const isRolling = fleet.wave != null;
  const leaving = fleet.sites.filter((it) => it.state === "leaving").map((it) => it.cluster);
  return (
    <>
      {isRolling && step("Promote", "promote", effectOfPromotion(fleet))}
      {isRolling &&
        fleet.phase === "progressing" &&
        step("Pause", "pause", "No further site is updated. The wave is still judged.")}
      {isRolling &&
        step("Abort", "abort", `All sites go back to revision ${fleet.stable}. Data in volumes is not rolled back.`)}
      {leaving.length > 0 &&
        step(
          "Prune",
          "prune",
          `This stops the members in ${counted(leaving.length, "site")}: ${some(leaving)}. Their volumes stay.`,
        )}
      <Action
        verb="Restart"
        subject={fleet.name}
        run={(form) => steer(fleet, { action: "restart", now: form.has("now") })}
      >
        <p>
          A new revision replaces all instances but the jobs, and resolves their tags anew. It goes through the waves.
        </p>
        {!isRolling && (
          <label class="row">
            <input type="checkbox" name="now" />
            Skip the waves
          </label>
        )}
      </Action>
    </>
  );
}

export const RollBack = ({ fleet, revision }: Props & { revision: number }) => (
  <Action
    verb="Roll back"
    subject={`to revision ${revision}`}
    run={() => steer(fleet, { action: "rollback", revision })}
  >
    <p>All sites get it at once, without waves, except the pinned ones. Data in volumes is not rolled back.</p>
  </Action>
);

export function SiteStep({ fleet, site: { cluster: site, revision, pinned } }: Props & { site: Api["FleetSite"] }) {
  if (pinned)
    return (
      <Action key="release" verb="Release" subject={site} run={() => steer(fleet, { action: "release", site })}>
        <p>It follows the fleet again.</p>
      </Action>
    );
  if (revision == null) return null;
  const pin = (form: FormData) => {
    const chosen = form.get("revision");
    return steer(fleet, { action: "pin", site, revision: chosen ? Number(chosen) : undefined });
  };
  return (
    <Action key="pin" verb="Pin" subject={site} run={pin}>
      <label>
        To revision
        <select name="revision">
          <option value="">Its present one</option>
          {[...fleet.revisions].reverse().map((it) => (
            <option key={it.revision} value={it.revision}>
              {it.revision}, {words(it.state)}
            </option>
          ))}
        </select>
      </label>
      <p>It gets that revision at once, and keeps it through updates and rollbacks until you release it.</p>
    </Action>
  );
}
