/** The sidebar. `key` follows "g" as a shortcut, and `icon` is an SVG path. The daemon lists the same paths in `files.rs`. */
export const SECTIONS = [
  { path: "/", title: "Overview", key: "h", icon: "M2 10h4l2-6 4 12 2-6h4" },
  { path: "/operations", title: "Operations", key: "o", icon: "M4 3h12v14H4zM7 10l2 2 4-4" },
  { path: "/dlq", title: "Dead letters", key: "d", icon: "M10 3l8 14H2zM10 8v4M10 14.5v.1" },
  { path: "/queues", title: "Queues", key: "q", icon: "M3 5h14M3 10h14M3 15h9" },
  { path: "/consumers", title: "Consumer groups", key: "c", icon: "M2 10h6M13 5H8v10h5M13 3h4v4h-4zM13 13h4v4h-4z" },
  { path: "/messages", title: "Messages", key: "m", icon: "M3 5h14v11H3zM3 6l7 5 7-5" },
  { path: "/storage", title: "Storage", key: "s", icon: "M3 3h14v6H3zM3 11h14v6H3zM6 6h1M6 14h1" },
];
