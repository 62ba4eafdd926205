// Sign-in with a token. Comb has no accounts.
import { Checkbox, Field, submitted } from "../components/forms";
import { Notice } from "../components/layout";

export function SignIn({ error, onToken }: { error: string; onToken: (token: string, remember: boolean) => void }) {
  const submit = (event: Event) => {
    const { token = "", remember } = submitted(event);
    // Text pasted from a terminal or a chat can contain line breaks, quotes and the scheme.
    onToken(token.replace(/^\W*Bearer\s/i, "").replace(/[^\w.-]/g, ""), !!remember);
  };
  return (
    <main class="gate">
      <form class="card stack" onSubmit={submit}>
        <h1 class="brand">
          <img src="/assets/icon.svg" alt="" />
          Sign in to Comb
        </h1>
        <p class="muted">
          Paste a token from your identity provider or from <code>combctl token</code>.
        </p>
        {!isSecureContext && (
          <Notice tone="warn">This connection is not encrypted. Others on the network can read your token.</Notice>
        )}
        <Field label="Token" name="token" type="password" required />
        <Checkbox name="remember">Stay signed in on this device</Checkbox>
        {error && <Notice tone="bad">{error}</Notice>}
        <button class="primary">Sign in</button>
      </form>
    </main>
  );
}
