//! The ID of a topic (KIP-516), which changes when the topic is created again. The `rdkafka` crate has no safe
//! wrapper for `DescribeTopics`.

#![expect(unsafe_code, reason = "calls librdkafka")]

use std::ffi::CStr;

use rdkafka::bindings as sys;
use rdkafka::client::{Client, ClientContext};

/// Returns `None` if the request fails, and 0 if the broker is too old to have IDs.
pub(super) fn fetch(client: &Client<impl ClientContext>, topic: &CStr, timeout_ms: i32) -> Option<u128> {
    let mut names = [topic.as_ptr()];
    // SAFETY: `client` and `topic` outlive the block, and librdkafka copies the names. Each object is destroyed
    // once, after its last use. A reply that arrives after its queue was destroyed is discarded.
    unsafe {
        let queue = sys::rd_kafka_queue_new(client.native_ptr());
        let topics = sys::rd_kafka_TopicCollection_of_topic_names(names.as_mut_ptr(), names.len());
        sys::rd_kafka_DescribeTopics(client.native_ptr(), topics, std::ptr::null(), queue);
        sys::rd_kafka_TopicCollection_destroy(topics);

        let event = sys::rd_kafka_queue_poll(queue, timeout_ms);
        let mut id = None;
        if !event.is_null() {
            id = id_in(event);
            sys::rd_kafka_event_destroy(event);
        }

        sys::rd_kafka_queue_destroy(queue);
        id
    }
}

/// Returns the ID of the only topic in a `DescribeTopics` reply.
///
/// # Safety
/// `event` must point to a live event.
unsafe fn id_in(event: *mut sys::rd_kafka_event_t) -> Option<u128> {
    // SAFETY: the event owns everything that is reached from it, and the array has `count` elements.
    unsafe {
        let result = sys::rd_kafka_event_DescribeTopics_result(event);
        if result.is_null()
            || sys::rd_kafka_event_error(event) != sys::rd_kafka_resp_err_t::RD_KAFKA_RESP_ERR_NO_ERROR
        {
            return None;
        }

        let mut count = 0;
        let topics = sys::rd_kafka_DescribeTopics_result_topics(result, &raw mut count);
        if count != 1 || !sys::rd_kafka_TopicDescription_error(*topics).is_null() {
            return None;
        }

        let id = sys::rd_kafka_TopicDescription_topic_id(*topics);
        let high = sys::rd_kafka_Uuid_most_significant_bits(id).cast_unsigned();
        let low = sys::rd_kafka_Uuid_least_significant_bits(id).cast_unsigned();
        Some(u128::from(high) << 64 | u128::from(low))
    }
}
