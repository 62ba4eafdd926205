// The signed-in user's permissions. They only decide what is shown; the daemon enforces them.
import { createContext } from "preact";
import { useContext } from "preact/hooks";
import type { Identity } from "./api/types";

export function permissions(identity: Identity) {
  const has = (role: string) => identity.roles.includes(role);
  const write = has("admin") || has("read-write");
  return {
    read: write || has("read-only"),
    push: write || has("write-only"),
    write,
    admin: has("admin"),
    node: identity.queues === null,
    policies: has("admin") && identity.queues === null,
    reconcile: write && identity.reconcile,
    actFor: (owner?: string) =>
      !owner || identity.standalone || [identity.subject, ...(identity.owners ?? [])].includes(owner),
  };
}

export const Session = createContext<Identity>({
  standalone: false,
  subject: null,
  roles: [],
  queues: [],
  reconcile: false,
});
export const useIdentity = () => useContext(Session);
export const usePermissions = () => permissions(useIdentity());
