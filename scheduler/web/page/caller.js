// Who is signed in. This only decides what is offered: the servers decide what is allowed.

import { createContext, useContext } from "./ui.js";

const ROLES = ["viewer", "submitter", "admin", "operator"];

export const Caller = createContext(null);
export const useCaller = () => useContext(Caller);
export const hasRole = (caller, role) => ROLES.indexOf(caller.role) >= ROLES.indexOf(role);
export const seesCluster = (caller) => caller.tenant === null;
