// Runs a broker, and Kafka's own client in the same JVM. Arguments: the broker's properties file, its address, and a
// port. Each connection to that port carries one command and its result, both as JSON.

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

String address;
Admin admin;
KafkaProducer<String, String> producer;

void main(String[] arguments) throws Exception {
    String[] format = {"format", "-c", arguments[0], "-t", Uuid.randomUuid().toString()};
    kafka.tools.StorageTool.execute(format, System.out);
    new Thread(() -> kafka.Kafka.main(new String[] {arguments[0]})).start();
    address = arguments[1];
    admin = Admin.create(Map.of("bootstrap.servers", address, "default.api.timeout.ms", 180_000));
    var scram = new UserScramCredentialUpsertion("bob", new ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096), "secret");
    admin.alterUserScramCredentials(List.of(scram)).all().get();
    Map<String, Object> settings = Map.of("bootstrap.servers", address, "transactional.id", "test",
        "transaction.timeout.ms", 600_000, "compression.type", "zstd", "metadata.max.age.ms", 200);
    producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
    producer.initTransactions();

    ObjectMapper json = new ObjectMapper();
    try (ServerSocket server = new ServerSocket(Integer.parseInt(arguments[2]), 5, InetAddress.getLoopbackAddress())) {
        while (true) {
            try (Socket client = server.accept()) {
                byte[] command = client.getInputStream().readAllBytes();
                if (command.length > 0) client.getOutputStream().write(json.writeValueAsBytes(run(json.readTree(command))));
            } catch (Exception error) {
                error.printStackTrace();
            }
        }
    }
}

Object run(JsonNode command) throws Exception {
    String topic = command.path(1).asText();
    int number = command.path(2).asInt();
    switch (command.get(0).asText()) {
        case "create" -> {
            Map<String, String> settings = new HashMap<>();
            command.path(3).properties().forEach(entry -> settings.put(entry.getKey(), entry.getValue().asText()));
            admin.createTopics(List.of(new NewTopic(topic, number, (short) 1).configs(settings))).all().get();
            awaitLeaders(topic, number);
        }
        case "grow" -> {
            admin.createPartitions(Map.of(topic, NewPartitions.increaseTo(number))).all().get();
            awaitLeaders(topic, number);
        }
        case "drop" -> admin.deleteTopics(List.of(topic)).all().get();
        case "truncate" -> admin.deleteRecords(Map.of(new TopicPartition(topic, 0), RecordsToDelete.beforeOffset(number))).all().get();
        case "begin" -> {
            producer.beginTransaction();
            for (JsonNode fields : command.get(2)) {
                Long time = fields.has(3) ? fields.get(3).asLong() : null;
                var record = new ProducerRecord<>(topic, fields.get(0).asInt(), time, fields.get(1).textValue(), fields.get(2).textValue());
                record.headers().add("origin", "test".getBytes());
                producer.send(record);
            }
            producer.flush();
        }
        case "commit" -> {
            producer.commitTransaction();
            awaitTransactions(topic);
        }
        case "abort" -> {
            producer.abortTransaction();
            awaitTransactions(topic);
        }
        case "size" -> {
            try (var all = consumer(topic, "read_uncommitted")) {
                return all.endOffsets(all.assignment()).values().stream().mapToLong(end -> end).sum();
            }
        }
        case "read" -> {
            awaitTransactions(topic);
            return read(topic);
        }
        default -> throw new IllegalArgumentException(command.toString());
    }
    return null;
}

KafkaConsumer<String, String> consumer(String topic, String isolation) {
    Map<String, Object> settings = Map.of("bootstrap.servers", address, "isolation.level", isolation,
        "auto.offset.reset", "earliest", "fetch.max.wait.ms", 10, "enable.metrics.push", false);
    var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    consumer.assign(consumer.partitionsFor(topic).stream().map(info -> new TopicPartition(topic, info.partition())).toList());
    return consumer;
}

void awaitLeaders(String topic, int count) {
    while (true) {
        try (var all = consumer(topic, "read_uncommitted")) {
            if (all.endOffsets(all.assignment()).size() == count) return;
        }
    }
}

/** A transaction's outcome reaches the partitions after its producer has been answered. */
void awaitTransactions(String topic) throws Exception {
    try (var all = consumer(topic, "read_uncommitted"); var committed = consumer(topic, "read_committed")) {
        while (!committed.endOffsets(all.assignment()).equals(all.endOffsets(all.assignment()))) Thread.sleep(20);
    }
}

/** Returns the key and the value of each committed record. */
List<String[]> read(String topic) {
    List<String[]> records = new ArrayList<>();
    try (var consumer = consumer(topic, "read_committed")) {
        var ends = consumer.endOffsets(consumer.assignment());
        while (ends.entrySet().stream().anyMatch(end -> consumer.position(end.getKey()) < end.getValue())) {
            consumer.poll(Duration.ofMillis(50)).forEach(record -> records.add(new String[] {record.key(), record.value()}));
        }
    }
    return records;
}
