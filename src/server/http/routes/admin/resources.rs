//! Queues, partitions, namespaces and tasks in numbers.
//!
//! Purpose: render surveys of the state as the admin plane shows them. `broker::survey` says how messages are counted.
//!
//! Lists of partitions are bounded by `limits.list_rows`; an answer that left some out carries the header
//! `x-comb-truncated: true`.

use std::collections::BTreeMap;
use std::sync::Arc;

use comb_storage::io::Clock;
use comb_storage::meters::Event;
use comb_storage::types::{QueueId, WallTime};
use hashbrown::{HashMap, HashSet};
use hyper::Response;
use hyper::header::HeaderValue;
use serde::Serialize;

use crate::http::App;
use crate::http::codec::page::{PageQuery, QueueFilter};
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_value};
use crate::http::model::Pagination;
use crate::http::model::resources::{
    ConsumedCounts, GroupLag, LabelTotals, ListedPartition, ListedQueue, MessageStats, NamespaceList,
    NamespaceSummary, Overview, OwnOptions, PartitionDepth, PartitionDetail, PartitionList, PartitionStatus,
    QueueDepth, QueueDetail, QueueList, QueuePage, QueueStatus, QueueStorage, QueueSummary, QueueWithConfig,
    SegmentCounts, TaskList, TaskSummary, Throughput,
};
use crate::http::routes::observe::analytics::rate;
use crate::http::routes::observe::metrics::lately;
use crate::http::routes::targets;
use crate::http::routing::lists::Rows;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope};
use crate::http::wire::body::ResponseBody;
use crate::service::configure::QueueSettings;
use crate::service::configure::effective::effective_options;
use crate::service::json::schema::Timestamp;
use crate::service::names::check_names;
use crate::service::queues::{Counts, OwnOptionsList, QueueRow, Survey, SurveyQuery};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/v1/resources/queues", queues)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("listQueues")
            .summary("List queues")
            .details(
                "`retainedBytes` is the messages and dead letters with their ids and headers, after a \
                 client's compression and before that of segments; messages that were pushed together \
                 count until the last expires. `consumedBytes` is the part that every group has \
                 acknowledged, and `deadLetterBytes` that of dead letters. `evidenceBytes` is the \
                 settled operations, divided by sampling among queues that share a horizon. For \
                 partitions on disk, the bytes of a partly consumed backlog are estimates.",
            )
            .ignores(&["queue", "namespace", "task", "limit", "offset"])
            .query::<QueuesQuery>()
            .returns::<QueueList<Vec<ListedQueue>>>()
            .example_query("own=true"),
        Route::get("/api/v1/resources/queues/{queue}", queue)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Listing)
            .revises(targets::queue)
            .id("getQueue")
            .summary("A queue with its partitions")
            .returns::<QueueDetail>(),
        Route::get("/api/v1/resources/queues/{queue}/depth", depth)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Listing)
            .id("getQueueDepth")
            .summary("Backlog of a queue")
            .query::<DepthQuery>()
            .returns::<QueueDepth>()
            .example_query("group=billing"),
        Route::get("/api/v1/resources/partitions", partitions)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("listPartitions")
            .summary("Partitions, most pending first")
            .details(
                "Partition lists stop at `limits.list_rows` rows, and then carry `x-comb-truncated: \
                 true`.",
            )
            .query::<PartitionsQuery>()
            .returns::<PartitionList>()
            .example_query("queue=orders&limit=100"),
        Route::get("/api/v1/resources/overview", overview)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("getOverview")
            .summary("Totals over all queues")
            .query::<OverviewQuery>()
            .returns::<Overview>()
            .example_query("recent=false"),
        Route::get("/api/v1/resources/namespaces", namespaces)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("listNamespaces")
            .summary("Namespaces")
            .returns::<NamespaceList>(),
        Route::get("/api/v1/resources/tasks", tasks)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("listTasks")
            .summary("Tasks")
            .returns::<TaskList>(),
        Route::get("/api/v1/status/queues", status_queues)
            .rules(Level::ReadOnly, Scope::Filtered, Audit::Exempt, Limit::Listing)
            .id("listQueueStatuses")
            .summary("A filtered page of queues with message counts")
            .query::<QueueFilter>()
            .query::<PageQuery>()
            .returns::<QueuePage<Vec<QueueSummary>>>()
            .example_query(PAGE_EXAMPLE),
        Route::get("/api/v1/status/queues/{queue}", status_queue)
            .rules(Level::ReadOnly, Scope::Named, Audit::Exempt, Limit::Listing)
            .id("getQueueStatus")
            .summary("A queue and the progress in its partitions")
            .returns::<QueueStatus>(),
    ]
}

const PAGE_EXAMPLE: &str = "queue=orders&namespace=shop&task=billing&limit=100&offset=0";

/// Rows of `resources/partitions` where the request does not say.
const PARTITIONS_DEFAULT: usize = 610;
/// Rows of a page of `status/queues` where the request does not say.
const PAGE_DEFAULT: u64 = 100;

fn storage(app: &App, evidence: &std::collections::BTreeMap<QueueId, u64>, row: &QueueRow) -> QueueStorage {
    QueueStorage {
        retained_bytes: row.bytes,
        consumed_bytes: row.consumed_bytes,
        dead_letter_bytes: row.dead_letter_bytes,
        evidence_bytes: evidence.get(&row.id).copied().unwrap_or(0),
        warning: app.consumed_warning.text(row),
        segments: SegmentCounts { segments: row.spans, messages: row.counts.total },
    }
}

/// An answer from a survey; says so when rows were left out.
pub(crate) fn rendered(survey: &Survey, body: &impl Serialize) -> Response<ResponseBody> {
    bounded(survey.truncated, body)
}

/// An answer with a list; says so when rows were left out.
pub(crate) fn bounded(truncated: bool, body: &impl Serialize) -> Response<ResponseBody> {
    let mut response = json_value(body);
    if truncated {
        response.headers_mut().insert("x-comb-truncated", HeaderValue::from_static("true"));
    }
    response
}

/// Seconds since a moment.
pub(crate) fn age(now: WallTime, since: Option<WallTime>) -> Option<u64> {
    since.map(|since| now.0.saturating_sub(since.0) / 1_000_000)
}

fn rows(app: &App) -> usize {
    app.config.limits.list_rows as usize
}

parameters!(QueuesQuery {
    /// Include the options that the queues would have without any policy.
    "own" own: bool,
});

/// `GET /api/v1/resources/queues`
async fn queues(request: &mut Request) -> Reply {
    let (app, QueuesQuery { own }) = (&*request.app, QueuesQuery::read(&request.query()?)?);
    let (mut survey, evidence) = tokio::try_join!(app.survey(SurveyQuery::default()), app.evidence_bytes())?;
    let own = if own { Some(app.own_options().await?) } else { None };
    let (own_options, indexes) = own.as_ref().map(distinct_options).unzip();
    if let Some(indexes) = &indexes {
        // A queue may have been deleted since the survey.
        survey.queues.retain(|row| indexes.contains_key(&row.id));
    }
    let listed = |row| ListedQueue {
        summary: QueueSummary::from(row),
        storage: storage(app, &evidence, row),
        own: indexes.as_ref().and_then(|indexes| indexes.get(&row.id)).copied(),
    };
    let queues = Rows(|| survey.queues.iter().map(listed));
    let own_defaults = own.as_ref().map(|own| QueueSettings::new("", "", &own.defaults));
    Ok(rendered(&survey, &QueueList { queues, own_options, own_defaults }))
}

/// The distinct sets of options, and the index of each queue's set.
fn distinct_options(list: &OwnOptionsList) -> (Vec<OwnOptions<'_>>, HashMap<QueueId, usize>) {
    let (mut distinct, mut known) = (Vec::new(), HashMap::new());
    let indexes = list.queues.iter().map(|(id, options, forced)| {
        let index = known.entry((options, forced)).or_insert_with(|| {
            distinct.push(OwnOptions { own: QueueSettings::new("", "", options), forced });
            distinct.len() - 1
        });
        (*id, *index)
    });
    let indexes = indexes.collect();
    (distinct, indexes)
}

/// The queue of a survey of one queue.
fn only(survey: &Survey) -> Result<&QueueRow, ApiError> {
    survey.queues.first().ok_or_else(|| ApiError::not_found("Queue not found"))
}

fn options(row: &QueueRow) -> QueueSettings<'_> {
    QueueSettings::new(&row.namespace, &row.task, &row.options)
}

/// One queue with rows of its partitions, by name.
async fn one(app: &App, queue: String) -> Result<Survey, ApiError> {
    check_names(&queue, "", "", app.config.limits.name_bytes)?;
    let query = SurveyQuery { queue: Some(queue), partitions: rows(app), ..SurveyQuery::default() };
    let mut survey = app.survey(query).await?;
    survey.partitions.sort_by_key(|row| row.id);
    Ok(survey)
}

/// `GET /api/v1/resources/queues/{queue}`
async fn queue(request: &mut Request) -> Reply {
    let app = &*request.app;
    let queue = request.param("queue")?;
    let survey = one(app, queue).await?;
    let row = only(&survey)?;
    let partitions = survey
        .partitions
        .iter()
        .map(|partition| PartitionDetail {
            id: partition.id.to_string(),
            name: &partition.name,
            created_at: Timestamp(partition.created),
            stats: (&partition.counts).into(),
            oldest_message: partition.oldest.map(Timestamp),
            newest_message: partition.newest.map(Timestamp),
        })
        .collect();
    let body = QueueDetail {
        queue: row.into(),
        options: options(row),
        effective_options: effective_options(&row.namespace, &row.task, &row.options),
        partitions,
        totals: (&row.counts).into(),
        storage: storage(app, &app.evidence_bytes().await?, row),
    };
    Ok(rendered(&survey, &body))
}

parameters!(DepthQuery {
    /// Count the backlog of this consumer group.
    "group" group: Option<String>,
});

/// `GET /api/v1/resources/queues/{queue}/depth`
async fn depth(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let queue = request.param("queue")?;
    let DepthQuery { group } = DepthQuery::read(query)?;
    check_names(&queue, "", group.as_deref().unwrap_or_default(), app.config.limits.name_bytes)?;
    let query = SurveyQuery { queue: Some(queue), group, partitions: rows(app), ..SurveyQuery::default() };
    let group = query.group.clone();
    let survey = app.survey(query).await?;
    let row = only(&survey)?;
    let partitions = survey
        .partitions
        .iter()
        .map(|row| PartitionDepth {
            partition: &row.name,
            pending: row.counts.pending + row.counts.processing,
            ready: row.counts.pending,
            processing: row.counts.processing,
        })
        .collect();
    let (ready, processing) = (row.counts.pending, row.counts.processing);
    let pending = ready + processing;
    let body = QueueDepth {
        queue: &row.name,
        group,
        pending,
        ready,
        processing,
        partitions_pending: row.partitions_pending,
        conflation: row.conflating,
        effective_pending: if row.conflating { row.partitions_pending } else { pending },
        partitions,
    };
    Ok(rendered(&survey, &body))
}

parameters!(PartitionsQuery {
    /// Only this queue.
    "queue" queue: Option<String>,
    /// Maximum number of rows.
    "limit" limit: Option<usize>,
});

/// `GET /api/v1/resources/partitions`
async fn partitions(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let PartitionsQuery { queue, limit } = PartitionsQuery::read(query)?;
    let limit = limit.unwrap_or(PARTITIONS_DEFAULT).min(rows(app));
    let survey = app.survey(SurveyQuery { queue, partitions: limit, ..SurveyQuery::default() }).await?;
    let partitions = survey
        .partitions
        .iter()
        .map(|row| ListedPartition {
            queue: &row.queue,
            partition: &row.name,
            id: row.id.to_string(),
            pending: row.counts.pending,
            processing: row.counts.processing,
            lag_seconds: age(survey.now, row.unread_since),
        })
        .collect();
    Ok(rendered(&survey, &PartitionList { partitions }))
}

parameters!(OverviewQuery {
    /// Accept the latest counts that the daemon has taken for its list of problems, if it has too many partitions to
    /// count them quickly. `statsAge` says how old they are. A scoped token always gets new counts.
    "recent" recent: bool,
});

/// `GET /api/v1/resources/overview`
async fn overview(request: &mut Request) -> Reply {
    let app = &*request.app;
    let scope = app.scope().cloned();
    let (lately, measured_us) = app.history(move |history| lately(history, scope.as_ref())).await?;
    let OverviewQuery { recent } = OverviewQuery::read(&request.query()?)?;
    let latest = if recent && app.scope().is_none() { app.latest_survey(&app.surveys).await? } else { None };
    let stats_age = latest.as_ref().and_then(|it| age(WallTime(Clock::system().wall_us()), Some(it.began)));
    let survey = match latest {
        Some(survey) => survey,
        None => Arc::new(app.survey(SurveyQuery { groups: true, ..SurveyQuery::default() }).await?),
    };
    let mut counts = Counts::default();
    let mut partitions = 0;
    for row in &survey.queues {
        counts.add(&row.counts);
        partitions += row.partitions;
    }
    let distinct = |label: fn(&QueueRow) -> &String| {
        survey.queues.iter().map(label).filter(|label| !label.is_empty()).collect::<HashSet<_>>().len()
    };
    let ages: Vec<_> = survey.groups.iter().filter_map(|row| age(survey.now, row.unread_since)).collect();
    let lags: Vec<_> = survey.groups.iter().map(|row| row.lag).collect();
    let body = Overview {
        queues: survey.queues.len(),
        partitions,
        namespaces: distinct(|row| &row.namespace),
        tasks: distinct(|row| &row.task),
        messages: MessageStats { counts: (&counts).into(), failed: Some(0) },
        lag: GroupLag { time: ages.into(), offset: lags.into() },
        throughput: Throughput {
            ingested_per_second: rate(lately.get(Event::PushMessages), measured_us),
            processed_per_second: rate(lately.get(Event::Processed), measured_us),
        },
        timestamp: Timestamp(survey.now),
        stats_age: stats_age.unwrap_or(0),
        warnings: app.consumed_warning.largest(&survey),
    };
    Ok(rendered(&survey, &body))
}

async fn namespaces(request: &mut Request) -> Reply {
    let survey = request.app.survey(SurveyQuery::default()).await?;
    let rows = totals_by(&survey, |row| &row.namespace)
        .map(|(namespace, totals)| NamespaceSummary { namespace, totals });
    Ok(rendered(&survey, &NamespaceList { namespaces: rows.collect() }))
}

async fn tasks(request: &mut Request) -> Reply {
    let survey = request.app.survey(SurveyQuery::default()).await?;
    let rows = totals_by(&survey, |row| &row.task).map(|(task, totals)| TaskSummary { task, totals });
    Ok(rendered(&survey, &TaskList { tasks: rows.collect() }))
}

/// The totals for each non-empty value of a label.
fn totals_by(survey: &Survey, label: fn(&QueueRow) -> &str) -> impl Iterator<Item = (&str, LabelTotals)> {
    let mut sums: BTreeMap<&str, LabelTotals> = BTreeMap::new();
    for row in survey.queues.iter().filter(|row| !label(row).is_empty()) {
        let sum = sums.entry(label(row)).or_default();
        sum.queues += 1;
        sum.partitions += row.partitions;
        sum.messages.total += row.counts.total;
        sum.messages.pending += row.counts.pending;
    }
    sums.into_iter()
}

/// `GET /api/v1/status/queues`
async fn status_queues(request: &mut Request) -> Reply {
    let (app, query) = (&*request.app, &request.query()?);
    let (QueueFilter { queue, namespace, task }, page) = (QueueFilter::read(query)?, PageQuery::read(query)?);
    let (limit, offset) = (page.limit.unwrap_or(PAGE_DEFAULT), page.offset.unwrap_or(0));
    let asked = SurveyQuery { queue, namespace, task, ..SurveyQuery::default() };
    let survey = app.survey(asked).await?;
    let queues =
        Rows(|| survey.queues.iter().skip(offset as usize).take(limit as usize).map(QueueSummary::from));
    Ok(rendered(&survey, &QueuePage { queues, pagination: Pagination { limit, offset } }))
}

/// `GET /api/v1/status/queues/{queue}`
async fn status_queue(request: &mut Request) -> Reply {
    let app = &*request.app;
    let queue = request.param("queue")?;
    let survey = one(app, queue).await?;
    let row = only(&survey)?;
    let partitions = survey
        .partitions
        .iter()
        .map(|row| PartitionStatus {
            id: row.id.to_string(),
            name: &row.name,
            messages: (&row.counts).into(),
            stats: (&row.counts).into(),
            cursor: ConsumedCounts { batches_consumed: 0, total_consumed: row.counts.completed() },
            last_activity: row.newest.map(Timestamp),
            oldest_message: row.oldest.map(Timestamp),
            newest_message: row.newest.map(Timestamp),
        })
        .collect();
    let queue = QueueWithConfig { queue: row.into(), config: options(row) };
    let body = QueueStatus { queue, partitions, totals: (&row.counts).into() };
    Ok(rendered(&survey, &body))
}
