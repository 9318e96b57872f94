// The calls between services, and those that the data path refused.

import type { Api } from "../api/client";
import { bandwidth, callRate, calls, short } from "../text";
import { Card, Empty, Notice, Table } from "./basics";

export function Calls({ status }: { status: Api["ApplicationStatus"] }) {
  const name = (service: string) => (service.startsWith(`${status.name}/`) ? short(service) : service);
  return (
    <Card title="Calls">
      {status.refusals.map((it) => (
        <Notice key={`${it.service} ${it.reason.code}`} tone="warn">
          Refused packets to {name(it.service)}, {calls(it.milli_packets_s)}: {it.reason.text}
        </Notice>
      ))}
      {status.links.length === 0 ? (
        <Empty>No link is declared or measured.</Empty>
      ) : (
        <Table columns={["Link", "Calls", "Traffic", "Policy"]}>
          {status.links.map(({ from, to, measured, responses }) => (
            <tr key={`${from} ${to}`}>
              <td>
                {name(from)} → {name(to)}
              </td>
              <td>{measured ? callRate(measured.milli_calls_s, responses) : "not measured"}</td>
              <td>{measured ? bandwidth(measured.bytes_s) : "–"}</td>
              <td>{measured?.policy ?? "–"}</td>
            </tr>
          ))}
        </Table>
      )}
    </Card>
  );
}
