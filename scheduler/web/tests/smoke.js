// The browser tests of the default tier. `cargo xtask test web` runs those in suite.js.

import "./units.js";
import "./link.js";
import "./docs.js";
