import java.time.Duration;
import java.util.Map;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;

/**
 * Counts the values of a topic by their last character, exactly once, and writes each new count as
 * `character:count`. Ends with its standard input. Arguments: address, source, target, directory for its state.
 */
public class StreamsCount {
  public static void main(String[] arguments) throws Exception {
    String address = arguments[0], source = arguments[1], target = arguments[2];
    var builder = new StreamsBuilder();
    builder.<String, String>stream(source)
        .groupBy((key, value) -> value.substring(value.length() - 1))
        .count()
        .toStream()
        .mapValues((key, count) -> key + ":" + count)
        .to(target);
    var settings = Map.of(
        "bootstrap.servers", address,
        "application.id", target,
        "processing.guarantee", "exactly_once_v2",
        "state.dir", arguments[3],
        "statestore.cache.max.bytes", "0",
        "default.key.serde", Serdes.StringSerde.class.getName(),
        "default.value.serde", Serdes.StringSerde.class.getName());
    var streams = new KafkaStreams(builder.build(), new StreamsConfig(settings));
    streams.start();
    System.in.readAllBytes();
    streams.close(Duration.ofSeconds(10));
    System.exit(0);
  }
}
