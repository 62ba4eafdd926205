//! Pushes, consumes and acknowledges with the published Rust client. `test-deb.sh` compiles it.

use std::convert::Infallible;
use std::env;
use std::error::Error;

use queen_mq::{Config, Queen};
use serde_json::json;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Queen::connect(Config::new(env::var("COMB_URL")?).bearer_token(env::var("COMB_TOKEN")?))?;
    let queue = || client.queue("orders.rust");
    queue().push_many((0..3).map(|n| json!({ "n": n }))).await?;
    let print = |message: queen_mq::Message| async move {
        println!("{}", message.data);
        Ok::<_, Infallible>(())
    };
    assert_eq!(queue().limit(3).consume(print).await?.acked, 3);
    Ok(())
}
