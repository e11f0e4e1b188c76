// The tests of `cargo xtask test web`. The default tier runs those in smoke.js.

import "./rest.js";
import "./pages.js";
import "./lineage.js";
import "./scale.js";
import "./fail-over.js";
