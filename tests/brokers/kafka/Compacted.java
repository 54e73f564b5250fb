import java.time.Duration;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.quota.ClientQuotaAlteration;
import org.apache.kafka.common.quota.ClientQuotaEntity;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/** Creates the compacted topic "state" and a quota for Atone, or prints that topic's values. */
public class Compacted {
  public static void main(String[] args) throws Exception {
    Map<String, Object> settings = Map.of("bootstrap.servers", args[0]);
    if (args[1].equals("create")) {
      create(settings);
    } else {
      print(settings);
    }
  }

  static void create(Map<String, Object> settings) throws Exception {
    try (var admin = Admin.create(settings)) {
      var client = new ClientQuotaEntity(Map.of(ClientQuotaEntity.CLIENT_ID, "atone"));
      var rate = new ClientQuotaAlteration.Op("producer_byte_rate", 5000.0);
      var quota = new ClientQuotaAlteration(client, List.of(rate));
      admin.alterClientQuotas(List.of(quota)).all().get();
      var topic = new NewTopic("state", 1, (short) 1).configs(Map.of("cleanup.policy", "compact"));
      admin.createTopics(List.of(topic)).all().get();
    }
  }

  static void print(Map<String, Object> settings) {
    var bytes = new ByteArrayDeserializer();
    try (var consumer = new KafkaConsumer<>(settings, bytes, bytes)) {
      var partition = new TopicPartition("state", 0);
      consumer.assign(List.of(partition));
      consumer.seek(partition, 0);
      long end = consumer.endOffsets(List.of(partition)).get(partition);
      while (consumer.position(partition) < end) {
        for (var record : consumer.poll(Duration.ofSeconds(1))) {
          var value = record.value() == null ? "null" : HexFormat.of().formatHex(record.value());
          System.out.println("value " + value);
        }
      }
    }
  }
}
