// Entry point: establishes the session, then shows the console or the sign-in form.
import "uplot/dist/uPlot.min.css";
import "./styles/base.css";
import "./styles/shell.css";
import "./styles/components.css";
import { render } from "preact";
import { useLayoutEffect, useState } from "preact/hooks";
import { get, identify } from "./api/client";
import { refresh, useResource } from "./api/resource";
import { token } from "./api/token";
import type { Identity } from "./api/types";
import { Loaded } from "./components/layout";
import { SignIn, SignInAgain } from "./pages/sign-in";
import { permissions, Session } from "./session";
import { Shell } from "./shell/shell";

const CANNOT_READ = "This token cannot read. Use one with the role read-only, read-write or admin.";

/** Carries the subject of a user who signs out to the other tabs. */
const signOuts = new BroadcastChannel("comb.sign-out");

function App() {
  // The identity changes together with the token: its number keeps the response for an earlier token from being used.
  const [session, setSession] = useState<{ number: number; verified?: Identity }>({ number: 0 });
  // Why a token is needed: empty if none was given, null while signed in.
  const [rejection, setRejection] = useState<string | null>(null);
  const loaded = useResource(String(session.number), { load: (_, signal) => get<Identity>("/auth/me", signal) });
  const identity = loaded.data ?? session.verified;

  const change = (verified: Identity | undefined, reason: string | null) => {
    setSession(({ number }) => ({ number: number + 1, verified }));
    setRejection(reason);
  };
  const signIn = async (bearer: string, remember: boolean) => {
    const verified = await identify(bearer);
    if (!permissions(verified).read) throw new Error(CANNOT_READ);
    token.set(bearer, remember);
    change(verified, null);
    refresh();
  };
  const end = (reason: string) => {
    token.clear();
    change(undefined, reason);
  };
  const signOut = () => {
    signOuts.postMessage(identity?.subject);
    end("");
  };
  useLayoutEffect(
    () => addEventListener("unauthorized", (event) => setRejection((event as CustomEvent<string>).detail)),
    [],
  );
  useLayoutEffect(() => {
    signOuts.onmessage = ({ data }) => identity && data === identity.subject && end("You signed out in another tab.");
  }, [identity]);

  if (!identity && rejection === null)
    return (
      <main class="gate">
        <Loaded from={loaded}>{() => null}</Loaded>
      </main>
    );
  if (!identity || !permissions(identity).read)
    return <SignIn error={identity ? CANNOT_READ : (rejection ?? "")} onToken={signIn} />;
  // The key discards the data and the dialogs of one user when another signs in.
  return (
    <Session.Provider key={JSON.stringify(identity.subject)} value={identity}>
      <Shell onSignOut={signOut} />
      {rejection !== null && <SignInAgain error={rejection} onToken={signIn} onSignOut={signOut} />}
    </Session.Provider>
  );
}

render(<App />, document.getElementById("app") as HTMLElement);
