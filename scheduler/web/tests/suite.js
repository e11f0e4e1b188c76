// Entry point for `cargo xtask test web`. The default tier runs smoke.js instead.

import "./rest.js";
import "./pages.js";
import "./history.js";
import "./manage.js";
import "./params.js";
import "./templates.js";
import "./tenants.js";
import "./sso.js";
import "./lineage.js";
import "./control.js";
import "./graph.js";
import "./python.js";
import "./services.js";
import "./scale.js";
import "./failover.js";
