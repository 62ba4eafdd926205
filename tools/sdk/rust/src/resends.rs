//! Recognizes a request that is not safe to resend.

use serde_json::Value;

pub(crate) const WRITE_PATHS: [&str; 3] = ["/api/v1/push", "/api/v1/transaction", "/api/v1/kv"];

fn listed<'a>(parent: &'a Value, name: &str) -> &'a [Value] {
    parent.get(name).unwrap_or(parent).as_array().map_or(&[], Vec::as_slice)
}

/// Whether a push, a transaction or a batch of keys has a part that a resend repeats, and no guard.
pub(crate) fn repeats_when_resent(body: &Value) -> bool {
    let operations: Vec<&Value> = listed(body, "operations").iter().chain(listed(body, "kv")).collect();
    let items = [body].into_iter().chain(operations.iter().copied()).flat_map(|it| listed(it, "items"));
    let has_id = |item: &Value| item["transactionId"].as_str().is_some_and(|id| !id.is_empty());
    let ids: Vec<bool> = items.filter(|item| item.get("queue").is_some()).map(has_id).collect();
    // In a transaction, one duplicate rolls back everything.
    let is_guarded =
        operations.iter().any(|it| it["required"] == true) || (!operations.is_empty() && ids.contains(&true));
    !is_guarded && (ids.contains(&false) || operations.iter().any(|it| it["op"] == "incr"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_unguarded_push_without_an_id_or_an_incr_is_repeated() {
        let (named, unnamed) = (json!({"queue": "q", "transactionId": "a"}), json!({"queue": "q"}));
        for (body, repeats) in [
            (json!({"items": [named, unnamed]}), true),
            (json!({"items": [named]}), false),
            (json!({"operations": [{"type": "push", "items": [unnamed]}]}), true),
            (json!({"operations": [{"type": "push", "items": [named, unnamed]}]}), false),
            (json!({"kv": [{"op": "incr"}]}), true),
            (json!({"kv": [{"op": "incr"}, {"op": "putIfAbsent", "required": true}]}), false),
            (Value::Null, false),
        ] {
            assert_eq!(repeats_when_resent(&body), repeats, "{body}");
        }
    }
}
