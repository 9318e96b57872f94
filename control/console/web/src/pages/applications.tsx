import { api, body } from "../api/client";
import { LIVE_MS, usePoll } from "../api/poll";
import { pageOf, useQuery } from "../location";
import { Empty, Loaded, Pager, Readiness, Search, Table, Tabs, Title } from "../parts/basics";
import { short, some } from "../text";

const LIMIT = 25;

export function Applications() {
  const {
    query: { q, cluster, unready, list },
    offset,
    set,
  } = useQuery();
  const page = usePoll(
    async (signal, consistent) => {
      const options = {
        signal,
        params: { query: { q, cluster, unready: Boolean(unready), offset, limit: LIMIT, consistent } },
      };
      if (list === "services") {
        const answer = await body(api.GET("/v1/services", options));
        return {
          ...answer,
          column: "Clusters",
          rows: answer.items.map((it) => ({ ...it, detail: some(it.clusters), note: it.notes?.[0] })),
        };
      }
      const answer = await body(api.GET("/v1/applications", options));
      return {
        ...answer,
        column: "Services",
        rows: answer.items.map((it) => ({ ...it, detail: some(it.services.map(short)), note: it.updates?.[0] })),
      };
    },
    [q, cluster, unready, list, offset],
    LIVE_MS,
  );
  return (
    <>
      <Title text={cluster ? `Applications in ${cluster}` : "Applications"}>
        <label class="row">
          <input
            type="checkbox"
            checked={Boolean(unready)}
            onChange={() => set({ unready: unready ? "" : "true", offset: 0 })}
          />
          Only those not ready
        </label>
        <Search label="Filter by name" />
      </Title>
      <Tabs parameter="list" choices={["applications", "services"]} />
      <div class="card">
        <Loaded from={page}>
          {({ rows, column, total }) => (
            <>
              {rows.length === 0 ? (
                <Empty>{q || cluster || unready || offset ? "Nothing matches." : "Nothing is deployed yet."}</Empty>
              ) : (
                <Table columns={["Name", "Instances", column]}>
                  {rows.map((it) => (
                    <tr key={it.name}>
                      <td>
                        <a href={pageOf(it.name)}>{it.name}</a>
                      </td>
                      <td>
                        <Readiness of={it} />
                      </td>
                      <td>
                        {it.detail}
                        {it.note && <p class="muted">{it.note}</p>}
                      </td>
                    </tr>
                  ))}
                </Table>
              )}
              <Pager total={total ?? 0} limit={LIMIT} />
            </>
          )}
        </Loaded>
      </div>
    </>
  );
}
