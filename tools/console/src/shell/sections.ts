/**
 * The sidebar. `key` follows "g" as a shortcut, and `icon` is an SVG path. `node` hides a page from queue-scoped tokens.
 * The daemon lists the same paths in `files.rs`.
 */
export const SECTIONS = [
  { path: "/", title: "Overview", key: "h", icon: "M2 10h4l2-6 4 12 2-6h4" },
  { path: "/operations", title: "Operations", key: "o", icon: "M4 3h12v14H4zM7 10l2 2 4-4" },
  { path: "/dlq", title: "Dead letters", key: "d", icon: "M10 3l8 14H2zM10 8v4M10 14.5v.1" },
  { path: "/queues", title: "Queues", key: "q", icon: "M3 5h14M3 10h14M3 15h9" },
  { path: "/consumers", title: "Consumer groups", key: "c", icon: "M2 10h6M13 5H8v10h5M13 3h4v4h-4zM13 13h4v4h-4z" },
  { path: "/messages", title: "Messages", key: "m", icon: "M3 5h14v11H3zM3 6l7 5 7-5" },
  { path: "/find", title: "Find", key: "f", icon: "M14 9A5 5 0 1 0 4 9a5 5 0 0 0 10 0M13 13l4 4" },
  { path: "/kv", title: "Key-value", key: "v", icon: "M9 10a3 3 0 1 0-6 0 3 3 0 0 0 6 0h9M14 10v3M17 10v2" },
  { path: "/timers", title: "Timers", key: "t", icon: "M17 10a7 7 0 1 0-14 0 7 7 0 0 0 14 0M10 6v4l3 2" },
  { path: "/schedules", title: "Schedules", key: "r", icon: "M3 5h14v12H3zM3 9h14M7 3v3M13 3v3" },
  { path: "/locks", title: "Locks", key: "l", icon: "M4 9h12v8H4zM7 9V6a3 3 0 0 1 6 0v3", node: true },
  { path: "/streams", title: "Streams", key: "w", icon: "M2 7q4-4 8 0t8 0M2 13q4-4 8 0t8 0" },
  { path: "/ephemeral", title: "Ephemeral queues", key: "e", icon: "M11 2l-7 9h5l-1 7 8-10h-6z" },
  { path: "/policies", title: "Policies", key: "p", icon: "M10 2l6 3v5q0 5-6 8-6-3-6-8V5z" },
  { path: "/storage", title: "Storage", key: "s", icon: "M3 3h14v6H3zM3 11h14v6H3zM6 6h1M6 14h1", node: true },
  {
    path: "/cluster",
    title: "Cluster",
    key: "n",
    icon: "M8 2h4v4H8zM2 13h4v4H2zM14 13h4v4h-4zM9 6l-5 7M11 6l5 7M6 15h8",
    node: true,
  },
];
