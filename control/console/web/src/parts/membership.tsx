import type { Api } from "../api/client";
import { fleetPageOf } from "../location";
import { moment } from "../text";
import { Notice } from "./basics";

/** The fleet that an application belongs to, and the state of its site. */
export function Membership({ status: { fleet, offline_since_ms } }: { status: Api["ApplicationStatus"] }) {
  if (!fleet) return null;
  return (
    <>
      <Notice tone="plain">
        It belongs to the fleet <a href={fleetPageOf(fleet)}>{fleet}</a>. Edit, roll back or delete it there.
      </Notice>
      {offline_since_ms != null && (
        <Notice tone="warn">
          Its site is offline since {moment(offline_since_ms)}. It keeps what it runs, and catches up when it returns.
          This page shows its last report, and lacks the calls since then.
        </Notice>
      )}
    </>
  );
}
