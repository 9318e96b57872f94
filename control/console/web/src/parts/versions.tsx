import { type Api, api, body, idempotent, parts } from "../api/client";
import { SLOW_MS, usePoll } from "../api/poll";
import { useRights } from "../session";
import { moment } from "../text";
import { Action } from "./action";
import { Badge, Card, Loaded, Table, type Tone } from "./basics";

const TONES: Record<string, Tone> = { current: "good", updating: "busy", failed: "bad" };

export function Versions({ name, status }: { name: string; status: Api["ApplicationStatus"] }) {
  const path = parts(name);
  const changes = useRights(name).changes && !status.fleet;
  const history = usePoll(
    (signal, consistent) =>
      body(
        api.GET("/v1/history/{namespace}/{application}/{service}", { signal, params: { path, query: { consistent } } }),
      ),
    [name, status.generation],
    SLOW_MS,
  );
  return (
    <Card title="Versions">
      <Loaded from={history}>
        {({ items }) => (
          <Table columns={["Revision", "State", "Since", "Runs", "Changed", ...(changes ? ["Action"] : [])]}>
            {[...items].reverse().map((it) => (
              <tr key={it.revision}>
                <td>{it.revision}</td>
                <td>
                  <Badge tone={TONES[it.state] ?? "plain"}>{it.state}</Badge> <span class="muted">{it.failure}</span>
                </td>
                <td>{it.since_ms != null ? moment(it.since_ms) : "–"}</td>
                <td>
                  <code>{it.image ?? it.command.join(" ")}</code>
                </td>
                <td>{it.changes.join(", ")}</td>
                {changes && (
                  <td>
                    {it.state === "superseded" && (
                      <Action
                        verb="Roll back"
                        subject={`to revision ${it.revision}`}
                        run={() =>
                          api.POST("/v1/services/{namespace}/{application}/{service}/rollback", {
                            params: { path },
                            headers: idempotent(),
                            body: { revision: it.revision },
                          })
                        }
                      >
                        <p>This updates every instance of {path.service}. Data in volumes is not rolled back.</p>
                      </Action>
                    )}
                  </td>
                )}
              </tr>
            ))}
          </Table>
        )}
      </Loaded>
    </Card>
  );
}
