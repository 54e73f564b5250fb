import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.internals.BuiltInPartitioner;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Prints the topic "events", and checks that each key is in the partition that Java chooses. */
public class Consume {
  public static void main(String[] args) {
    var text = new StringDeserializer();
    try (var consumer = new KafkaConsumer<>(Map.of("bootstrap.servers", args[0]), text, text)) {
      int count = consumer.partitionsFor("events").size();
      for (int index = 0; index < count; index++) {
        var partition = new TopicPartition("events", index);
        consumer.assign(List.of(partition));
        consumer.seek(partition, 0);
        long end = consumer.endOffsets(List.of(partition)).get(partition);
        while (consumer.position(partition) < end) {
          for (var record : consumer.poll(Duration.ofSeconds(1))) {
            if (BuiltInPartitioner.partitionForKey(
                    record.key().getBytes(StandardCharsets.UTF_8), count)
                != index) {
              throw new IllegalStateException("wrong partition: " + record);
            }
            var id = new String(record.headers().lastHeader("Atone-Barrier").value());
            var tags = new String(record.headers().lastHeader("TAGS").value());
            System.out.println(String.join(" ", "message", record.key(), id, tags, record.value()));
          }
        }
      }
    }
  }
}
