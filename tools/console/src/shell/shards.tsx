// Names the shard that serves this console, and links to the consoles of the others.
import { api } from "../api/client";
import { useResource } from "../api/resource";
import type { Sharding } from "../api/types";
import { Notice } from "../components/layout";

/** The map is text from an administrator, so it must not become a script URL or a relative link. */
const isWebUrl = (url: string) => /^https?:\/\/[^/\\]/.test(url) && URL.canParse(url);

function ShardLink({ number, urls }: { number: number; urls: string[] }) {
  const [first, ...others] = urls.filter(isWebUrl);
  return (
    <span>
      <a href={first} title={first} rel="noreferrer">
        Shard {number}
      </a>
      {/* The first node of a cluster may be the one that is down. */}
      {others.map((url, index) => (
        <small key={url}>
          {" "}
          <a href={url} title={url} rel="noreferrer" aria-label={`Shard ${number}, node ${index + 2}`}>
            [{index + 2}]
          </a>
        </small>
      ))}
    </span>
  );
}

export function ShardNotice() {
  const { shard, active, map } = useResource<Sharding>(api(["shards"])).data ?? {};
  if (!map) return null;
  // The map of a restored copy leads to the deployment that it was copied from.
  if (!active)
    return (
      <Notice tone="bad">
        <b>Shard {shard} is inactive.</b> It accepts no writes and delivers no messages, and its problem says why. All
        figures are those of this copy only.
      </Notice>
    );
  return (
    <Notice tone="info">
      <b>This is shard {shard}.</b> All figures, lists and actions apply to this shard only.
      {map.shards.length > 1 && (
        <nav class="shards" aria-label="Other shards">
          {map.shards.map(
            ({ id, urls }, number) =>
              number !== shard && !id.startsWith("removed-") && <ShardLink key={number} {...{ number, urls }} />,
          )}
        </nav>
      )}
    </Notice>
  );
}
