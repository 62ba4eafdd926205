// Sign-in with a token. Comb has no accounts.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { asError } from "../api/client";
import { Modal } from "../components/dialog";
import { Checkbox, Field, submitted } from "../components/forms";
import { Notice } from "../components/layout";
import { Text } from "../components/text";
import { useIdentity } from "../session";

interface Props {
  error: string;
  /** Fails if the token cannot be used. */
  onToken: (token: string, remember: boolean) => Promise<void>;
}

function TokenForm({ error, onToken, children }: Props & { children: ComponentChildren }) {
  const [busy, setBusy] = useState(false);
  const [failure, setFailure] = useState("");
  const submit = async (event: Event) => {
    const { token = "", remember } = submitted(event);
    setBusy(true);
    try {
      // Text pasted from a terminal or a chat can contain line breaks, quotes and the scheme.
      await onToken(token.replace(/^\W*Bearer\s/i, "").replace(/[^\w.-]/g, ""), !!remember);
    } catch (cause) {
      setFailure(asError(cause).message);
    }
    setBusy(false);
  };
  return (
    <form class="stack" onSubmit={(event) => void submit(event)}>
      {children}
      <p class="muted">
        Paste a token from your identity provider or from <code>combctl token</code>.
      </p>
      {!isSecureContext && (
        <Notice tone="warn">This connection is not encrypted. Others on the network can read your token.</Notice>
      )}
      <Field label="Token" name="token" type="password" required />
      <Checkbox name="remember">Stay signed in on this device</Checkbox>
      {(failure || error) && (
        <Notice tone="bad">
          <Text value={failure || error} />
        </Notice>
      )}
      <button class="primary" disabled={busy}>
        Sign in
      </button>
    </form>
  );
}

export const SignIn = (props: Props) => (
  <main class="gate">
    <div class="card">
      <TokenForm {...props}>
        <h1 class="brand">
          <img src="/assets/icon.svg" alt="" />
          Sign in to Comb
        </h1>
      </TokenForm>
    </div>
  </main>
);

/** Covers the page after the token was rejected, so that an open dialog keeps its input. */
export function SignInAgain({ onSignOut, ...props }: Props & { onSignOut: () => void }) {
  const { subject } = useIdentity();
  return (
    <Modal title="Sign in again">
      <TokenForm {...props}>
        <p>
          The daemon no longer accepts this tab's token.{" "}
          {subject && (
            <>
              Sign in as{" "}
              <b>
                <Text value={subject} />
              </b>{" "}
              to continue where you were, with any unsaved input. Signing in as another user discards that input.
            </>
          )}
        </p>
      </TokenForm>
      <footer>
        <button type="button" onClick={onSignOut}>
          Sign out
        </button>
      </footer>
    </Modal>
  );
}
