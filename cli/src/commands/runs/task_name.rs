//! Resolves task names as the CLI prints them: `load`, `count[3]` or `clean[de]`.

use berth_client::{Client, TaskFilter};
use futures_util::TryStreamExt;

use crate::failure::Failure;
use crate::failure::exit::Exit;

/// Returns the name and index that a task argument and the `--index` flag select.
pub(super) async fn resolve(
    client: &Client,
    run: &str,
    task: Option<&str>,
    index: Option<u32>,
) -> Result<(Option<String>, Option<u32>), Failure> {
    let Some((name, rest)) = task.and_then(|task| task.split_once('[')) else {
        return Ok((task.map(str::to_owned), index));
    };

    let index = match rest.strip_suffix(']') {
        None => {
            return Err(Failure::usage(format!("invalid task name `{name}[{rest}`"))
                .help(format!("use `{name}` or `{name}[0]`")));
        }
        Some("") => index,
        Some(_) if index.is_some() => {
            return Err(Failure::usage(format!("`{name}[{rest}` already selects a task; remove --index")));
        }
        Some(item) => Some(Box::pin(find_index(client, run, name, item)).await?),
    };
    Ok((Some(name.to_owned()), index))
}

/// Returns a task argument as the servers accept it for retries and marks: `load`, or `clean[1]` for `clean[de]`.
pub(super) async fn with_index(client: &Client, run: &str, task: &str) -> Result<String, Failure> {
    Ok(match resolve(client, run, Some(task), None).await? {
        (Some(name), Some(index)) => format!("{name}[{index}]"),
        (name, _) => name.unwrap_or_default(),
    })
}

/// Finds the task that is printed as `name[item]`. A number that is no task's value is an index.
async fn find_index(client: &Client, run: &str, name: &str, item: &str) -> Result<u32, Failure> {
    let tasks =
        |index| client.tasks(run, TaskFilter { task: Some(name.to_owned()), index, ..TaskFilter::default() });

    let number = item.parse().ok();
    if let Some(index) = number
        && tasks(number).try_next().await?.is_some_and(|task| task.value.is_empty())
    {
        return Ok(index);
    }

    let mut all = tasks(None);
    let mut found = None;
    while let Some(task) = all.try_next().await? {
        if task.value != item {
            continue;
        }

        // Each task of a group has the same items, so only a match at another index is ambiguous.
        if let Some(first) = found.replace(task.index)
            && first != task.index
        {
            let message =
                format!("`{name}[{item}]` is ambiguous: indexes {first} and {} have this value", task.index);
            return Err(Failure::usage(message).help("select the task by its index"));
        }
    }

    if found.is_none() && number.is_none() && client.run(run).await?.compacted {
        let message = format!("cannot find {name}[{item}]: a compacted run no longer has its `each` values");
        return Err(
            Failure::new(Exit::NotFound, None, message).help(format!("use a number, as in `{name}[0]`"))
        );
    }
    found.or(number).ok_or_else(|| {
        Failure::new(Exit::NotFound, None, format!("task {name}[{item}] not found"))
            .help(format!("berth run show {run} --tasks"))
    })
}
