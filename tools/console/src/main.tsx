// Entry point: establishes the session, then shows the console or the sign-in form.
import "uplot/dist/uPlot.min.css";
import "./styles/base.css";
import "./styles/shell.css";
import "./styles/components.css";
import { render } from "preact";
import { useLayoutEffect, useState } from "preact/hooks";
import { get, token } from "./api/client";
import { useResource } from "./api/resource";
import type { Identity } from "./api/types";
import { Loaded } from "./components/layout";
import { SignIn } from "./pages/sign-in";
import { permissions, Session } from "./session";
import { Shell } from "./shell/shell";

function App() {
  const [attempt, setAttempt] = useState(0);
  // Why a token is needed: empty if none was given, null while signed in.
  const [rejection, setRejection] = useState<string | null>(null);
  const identity = useResource(String(attempt), {
    load: (_, signal) => get<Identity>("/auth/me", signal),
    poll: false,
  });
  const signOut = (reason: string) => {
    token.clear();
    setRejection(reason);
  };
  const signIn = (value: string, remember: boolean) => {
    token.set(value, remember);
    setRejection(null);
    setAttempt(attempt + 1);
  };
  useLayoutEffect(
    () => addEventListener("unauthorized", (event) => signOut((event as CustomEvent<string>).detail)),
    [],
  );

  if (rejection !== null) return <SignIn error={rejection} onToken={signIn} />;
  if (!identity.data)
    return (
      <main class="gate">
        <Loaded from={identity}>{() => null}</Loaded>
      </main>
    );
  if (!permissions(identity.data).read)
    return (
      <SignIn error="This token cannot read. Use one with the role read-only, read-write or admin." onToken={signIn} />
    );
  return (
    <Session.Provider value={identity.data}>
      <Shell onSignOut={() => signOut("")} />
    </Session.Provider>
  );
}

render(<App />, document.getElementById("app") as HTMLElement);
