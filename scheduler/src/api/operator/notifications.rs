//! The `Notices` service: lists and retries notifications, and tests channels.

use berth_proto::convert::notify::check_channel;
use berth_proto::v1::notices_server::Notices;
use berth_proto::v1::{self, ErrorCode};
use berth_types::command::reply::Reply;
use berth_types::command::{Command, TRANSITIONS_MAX};
use berth_types::id::NoticeHandle;
use berth_types::model::{Notice, NoticeState};
use tonic::{Request, Response, Status};

use crate::api::{Api, invalid, key, malformed, pagination, render, unexpected, unknown};
use crate::auth::{Resource, Scope};
use crate::raft_log::views::View;

/// The most messages that one request can name.
const NAMED_MAX: usize = 1_000;

#[tonic::async_trait]
impl Notices for Api {
    async fn list(
        &self,
        request: Request<v1::ListNoticesRequest>,
    ) -> Result<Response<v1::ListNoticesReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;
        let newest = NoticeHandle(request.page_token.parse().unwrap_or(u64::MAX));
        let notices = view.state.tables().notices.range(..=newest).rev();
        let (notices, next_page_token) = pagination::cut(
            notices.filter(|(_, notice)| admitted.scope().sees(&notice.tenant) && matches(notice, &request)),
            pagination::size(request.page_size),
            |(handle, notice)| render::notice(**handle, notice),
            |(handle, _)| handle.to_string(),
        );
        Ok(Response::new(v1::ListNoticesReply { notices, next_page_token, as_of_index: view.applied.index }))
    }

    async fn get(
        &self,
        request: Request<v1::GetNoticeRequest>,
    ) -> Result<Response<v1::GetNoticeReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        let view = admitted.read(request.stale_ok).await?;
        let handle = NoticeHandle(request.id);
        let notice = Some(render::notice(handle, notice(&view, admitted.scope(), handle)?));
        Ok(Response::new(v1::GetNoticeReply { notice, as_of_index: view.applied.index }))
    }

    async fn retry(
        &self,
        request: Request<v1::RetryNoticesRequest>,
    ) -> Result<Response<v1::RetryNoticesReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        if request.ids.is_empty() != request.all || request.ids.len() > NAMED_MAX {
            return Err(invalid("ids", "names from 1 to 1,000 messages, or none together with `all`"));
        }
        let view = admitted.read(false).await?;
        let mut waiting = Vec::new();
        for id in request.ids.into_iter().map(NoticeHandle) {
            if !is_delivered(notice(&view, admitted.scope(), id)?) {
                waiting.push(id);
            }
        }
        if request.all {
            let notices = view.state.tables().notices.iter();
            let seen = notices.filter(|(_, notice)| admitted.scope().sees(&notice.tenant));
            waiting.extend(seen.filter(|(_, notice)| !is_delivered(notice)).map(|(handle, _)| *handle));
        }
        for part in waiting.chunks(TRANSITIONS_MAX) {
            // It needs no key, because a repetition only sends them again.
            admitted.write(None, Command::RetryNotices(part.to_vec())).await?;
        }
        Ok(Response::new(v1::RetryNoticesReply { ids: waiting.into_iter().map(u64::from).collect() }))
    }

    async fn test(
        &self,
        request: Request<v1::TestChannelRequest>,
    ) -> Result<Response<v1::TestChannelReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Visible)?;
        let key = key(&request.key)?;
        check_channel(&request.channel, "channel").map_err(malformed)?;
        let tenant = admitted.scope().top().unwrap_or_default().to_owned();
        match admitted.write(key, Command::TestChannel { channel: request.channel, tenant }).await? {
            (_, Reply::Posted { notice }) => Ok(Response::new(v1::TestChannelReply { id: notice.into() })),
            (_, other) => Err(unexpected(&other)),
        }
    }
}

/// The message with this id, if the caller sees it.
fn notice<'a>(view: &'a View, scope: &Scope, handle: NoticeHandle) -> Result<&'a Notice, Status> {
    let notice = view.state.tables().notices.get(&handle).filter(|notice| scope.sees(&notice.tenant));
    let missing = || unknown(ErrorCode::UnknownNotice, format!("no message {handle} in the outbox"));
    notice.map(|notice| &**notice).ok_or_else(missing)
}

fn matches(notice: &Notice, request: &v1::ListNoticesRequest) -> bool {
    let is = |wanted: &str, name: &str| wanted.is_empty() || wanted == name;
    is(&request.job, &notice.job)
        && is(&request.channel, &notice.channel)
        && (!request.failed_only || !notice.error.is_empty())
}

fn is_delivered(notice: &Notice) -> bool {
    match notice.state {
        NoticeState::Delivered { .. } => true,
        NoticeState::GivenUp { .. } | NoticeState::Waiting { .. } => false,
    }
}
