import "uplot/dist/uPlot.min.css";
import "./style/base.css";
import "./style/parts.css";
import "./style/graphs.css";
import { render } from "preact";
import { Authenticated } from "./session";
import { Shell } from "./shell";

render(
  <Authenticated>
    <Shell />
  </Authenticated>,
  document.body,
);
