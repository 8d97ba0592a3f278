// Answers each line of standard input with "yes", or with "no" and a reason. A line has words between tabs:
//   schema SCHEMA | reads READER WRITER | value SCHEMA HEX
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.HexFormat;
import org.apache.avro.Schema;
import org.apache.avro.SchemaCompatibility;
import org.apache.avro.generic.GenericData;
import org.apache.avro.generic.GenericDatumReader;
import org.apache.avro.io.BinaryDecoder;
import org.apache.avro.io.DecoderFactory;

public class AvroVerdicts {
  public static void main(String[] arguments) throws Exception {
    var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    for (String line; (line = input.readLine()) != null; ) {
      String reason;
      try {
        reason = objection(line.split("\t", -1));
      } catch (Exception | OutOfMemoryError | StackOverflowError error) {
        reason = error.toString();
      }
      System.out.println(reason == null ? "yes" : "no " + reason.replaceAll("[^ -~]", " "));
    }
  }

  static String objection(String[] words) throws Exception {
    Schema schema = new Schema.Parser().parse(words[1]);
    if (words[0].equals("reads")) {
      Schema writer = new Schema.Parser().parse(words[2]);
      var found = SchemaCompatibility.checkReaderWriterCompatibility(schema, writer).getResult();
      return found.getIncompatibilities().isEmpty() ? null : found.getIncompatibilities().get(0).getMessage();
    }
    if (words[0].equals("value")) {
      BinaryDecoder decoder = DecoderFactory.get().binaryDecoder(HexFormat.of().parseHex(words[2]), null);
      new GenericDatumReader<>(schema, schema, new GenericData().setFastReaderEnabled(false)).read(null, decoder);
      return decoder.isEnd() ? null : "bytes are left";
    }
    return null;
  }
}
