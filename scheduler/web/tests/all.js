// The tests of the page and of REST, one suite after the other: `cargo xtask test page`.

import "./units.js";
import "./link.js";
import "./rest.js";
import "./docs.js";
import "./pages.js";
import "./lineage.js";
import "./scale.js";
import "./fail-over.js";
