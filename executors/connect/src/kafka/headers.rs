//! The headers of a record. The `rdkafka` crate's accessors panic if a name is not UTF-8, which brokers permit.

#![expect(unsafe_code, reason = "calls librdkafka")]

use std::ffi::CStr;
use std::{ptr, slice};

use rdkafka::bindings::rd_kafka_resp_err_t::RD_KAFKA_RESP_ERR_NO_ERROR as NO_ERROR;
use rdkafka::bindings::{rd_kafka_header_get_all, rd_kafka_message_headers};
use rdkafka::message::BorrowedMessage;

/// Returns the name and the value of each header.
pub(super) fn read<'a>(record: &'a BorrowedMessage<'_>) -> Vec<(&'a [u8], Option<&'a [u8]>)> {
    let mut all = Vec::new();
    let mut headers = ptr::null_mut();
    let mut name = ptr::null();
    let mut value = ptr::null();
    let mut size = 0;

    // SAFETY: the record owns its headers and outlives the result. After a successful call, `name` is a C string,
    // and `value` is null or has `size` bytes.
    unsafe {
        if rd_kafka_message_headers(record.ptr(), &raw mut headers) != NO_ERROR {
            return all;
        }

        // The number of headers so far is the index of the next one.
        while rd_kafka_header_get_all(headers, all.len(), &raw mut name, &raw mut value, &raw mut size)
            == NO_ERROR
        {
            let value = (!value.is_null()).then(|| slice::from_raw_parts(value.cast(), size));
            all.push((CStr::from_ptr(name).to_bytes(), value));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use rdkafka::bindings::rd_kafka_header_add;
    use rdkafka::consumer::{BaseConsumer, Consumer as _};
    use rdkafka::message::OwnedHeaders;
    use rdkafka::mocking::MockCluster;
    use rdkafka::producer::{BaseProducer, BaseRecord};
    use rdkafka::{ClientConfig, Offset, TopicPartitionList};

    use super::*;
    use crate::kafka::client::TIMEOUT;

    /// Kafka's Java client cannot write such a name.
    #[test]
    fn name_may_be_any_bytes() {
        let cluster = MockCluster::new(1).unwrap();
        cluster.create_topic("t", 1, 1).unwrap();
        let mut config = ClientConfig::new();
        let producer: BaseProducer =
            config.set("bootstrap.servers", cluster.bootstrap_servers()).create().unwrap();

        let headers = OwnedHeaders::new();
        let native = ptr::from_ref(headers.as_borrowed()).cast_mut().cast();
        // SAFETY: borrowed headers are a pointer to librdkafka's list, which copies the name.
        unsafe { rd_kafka_header_add(native, c"\xff".as_ptr(), 1, ptr::null(), 0) };
        producer.send(BaseRecord::<(), _>::to("t").payload("{}").headers(headers)).unwrap();

        let consumer: BaseConsumer = config.set("group.id", "test").create().unwrap();
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_offset("t", 0, Offset::Beginning).unwrap();
        consumer.assign(&partitions).unwrap();
        assert_eq!(read(&consumer.poll(TIMEOUT).unwrap().unwrap()), [(&b"\xff"[..], None)]);
    }
}
