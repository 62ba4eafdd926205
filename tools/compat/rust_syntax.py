"""Renders the types in rustdoc's JSON output as Rust source."""

from typing import Any

# External types whose public path cannot be derived from the path of their definition.
REEXPORTS = {"clap_builder": "clap", "alloc": "std", "core": "std", "serde_core": "serde"}
PUBLIC_PATHS = {"DeserializeOwned": "serde::de::DeserializeOwned", "RawValue": "serde_json::value::RawValue"}
PUBLIC_NESTED_MODULES = {"atomic", "mpsc", "fd"}


class UnnameableError(Exception):
    """The type has no public path, so no external program can name it."""


def tagged(value: Any) -> tuple[str, Any]:
    """Split a serialized enum into its variant name and content."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def angled(parts: list[str]) -> str:
    """Render a generic parameter or argument list."""
    return f"<{', '.join(parts)}>" if parts else ""


class Syntax:
    """Renders types with absolute public paths."""

    def __init__(self, definitions: dict[str, Any], public: dict[int, str], self_type: str = "Self") -> None:
        self.definitions = definitions
        self.public = public
        self.self_type = self_type

    def within(self, self_type: str) -> "Syntax":
        """Return a renderer that replaces Self with a type."""
        return Syntax(self.definitions, self.public, self_type)

    def name(self, item: int) -> str:
        """Return the public path of an item of any crate."""
        if item in self.public:
            return self.public[item]
        crate, *modules, name = self.definitions[str(item)]["path"]
        if self.definitions[str(item)]["crate_id"] == 0:
            raise UnnameableError(name)
        if crate in ("std", "alloc", "core", "tokio", "tracing_appender"):
            nested = (module for module in modules[1:] if module in PUBLIC_NESTED_MODULES)
            return "::".join([REEXPORTS.get(crate, crate), modules[0], *nested, name])
        return PUBLIC_PATHS.get(name, f"{REEXPORTS.get(crate, crate)}::{name}")

    def path(self, path: Any) -> str:
        """Render a path with its generic arguments."""
        name = self.name(path["id"])
        if not path["args"]:
            return name
        kind, args = tagged(path["args"])
        if kind == "parenthesized":
            return f"{name}({', '.join(map(self.type, args['inputs']))}) -> {self.type(args['output'])}"
        parts = [self.type(a["type"]) if "type" in a else a.get("lifetime") or a["const"]["expr"] for a in args["args"]]
        parts += [f"{c['name']} = {self.type(c['binding']['equality']['type'])}" for c in args["constraints"]]
        return name + angled(parts)

    def bounds(self, bounds: list[Any]) -> str:
        """Render trait and lifetime bounds."""
        parts = []
        for kind, bound in map(tagged, bounds):
            if kind == "trait_bound":
                parts.append("?" * (bound["modifier"] == "maybe") + self.path(bound["trait"]))
            elif kind == "outlives":
                parts.append(bound)
        return " + ".join(parts)

    def generics(self, *scopes: Any) -> tuple[str, str]:
        """Render the parameter list and the where clause of nested generic scopes."""
        lifetimes, parameters, predicates = [], [], []
        for scope in scopes:
            for parameter in scope["params"]:
                kind, detail = tagged(parameter["kind"])
                if kind == "lifetime":
                    lifetimes.append(parameter["name"])
                elif kind == "const":
                    parameters.append(f"const {parameter['name']}: {self.type(detail['type'])}")
                elif not detail["is_synthetic"]:
                    parameters.append(f"{parameter['name']}: {self.bounds(detail['bounds'])}")
            for _, predicate in map(tagged, scope["where_predicates"]):
                predicates.append(f"{self.type(predicate['type'])}: {self.bounds(predicate['bounds'])}")
        return angled(lifetimes + parameters), f" where {', '.join(predicates)}" if predicates else ""

    def type(self, value: Any) -> str:
        """Render a type; None is the unit type."""
        kind, inner = tagged(value or {"tuple": []})
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "primitive" | "generic":
                return {"Self": self.self_type, "never": "!"}.get(inner, str(inner))
            case "tuple":
                return f"({''.join(self.type(part) + ',' for part in inner)})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                lifetime = f"{inner['lifetime']} " if inner["lifetime"] else ""
                return f"&{lifetime}{'mut ' * inner['is_mutable']}{self.type(inner['type'])}"
            case "raw_pointer":
                return f"*{'mut' if inner['is_mutable'] else 'const'} {self.type(inner['type'])}"
            case "impl_trait":
                return f"(impl {self.bounds(inner)})"
            case "dyn_trait":
                parts = [self.path(bound["trait"]) for bound in inner["traits"]] + [inner["lifetime"]]
                return f"(dyn {' + '.join(filter(None, parts))})"
            case "function_pointer":
                inputs = ", ".join(self.type(argument) for _, argument in inner["sig"]["inputs"])
                return f"fn({inputs}) -> {self.type(inner['sig']['output'])}"
            case "qualified_path":
                return f"{self.type(inner['self_type'])}::{inner['name']}"
        raise ValueError(f"unsupported kind of type: {kind}")
